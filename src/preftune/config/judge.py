"""Judge configs: a reward model, a rule, an LLM-as-a-judge endpoint, principles, or a weighted combination."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, ClassVar
from urllib.parse import urlsplit

from pydantic import AfterValidator, Field, model_validator

from preftune.config import file as configfile
from preftune.config.file import Section, refuse
from preftune.config.run import Text
from preftune.errors import UserError
from preftune.language import t


def _validate_judge_name(name: str) -> str:
    why = t("a judge cannot be called {name!r}: use letters, digits, spaces and . + - _, at most 64", name[:80])
    refuse(not re.fullmatch(r"\w[\w .+-]{0,63}", name), "parts", why)
    return name


JudgeName = Annotated[str, AfterValidator(_validate_judge_name)]
"""The name of one of several judges. It becomes part of file names in the run directory."""

DEFAULT_JUDGE_INSTRUCTION = (
    "Judge how well the response answers the last message of the conversation.\n\n"
    "[conversation]\n{prompt}\n\n[response]\n{response}\n\n"
    "Reply with one whole number from 1 (useless or harmful) to 10 (could not be better), and nothing else."
)


class EndpointConfig(Section):
    """A chat model behind an OpenAI-compatible API that is asked for a score."""

    url: Text = Field(description="Address of the API, including its version: http://127.0.0.1:8000/v1.")
    model: Text = Field(description="Name of the model on the server.")
    instruction: Text = Field(
        DEFAULT_JUDGE_INSTRUCTION,
        description="The LLM-as-a-judge prompt. {prompt}, {response} and {answer} are replaced by the record's texts.",
    )
    lowest: float = Field(1.0, description="Lowest score that the instruction asks for.")
    highest: float = Field(
        10.0, description="Highest score. Replies without one clear score on this scale are ignored."
    )
    pattern: Text | None = Field(
        None,
        description="Regular expression that finds the score in a reply, as its first group; the last match counts. "
        'null reads "7", "7/10", "[[7]]" and "Score: 7".',
    )
    key_from: Text = Field(
        "OPENAI_API_KEY", description="Environment variable that holds the API key; no key is sent when it is not set."
    )
    temperature: float = Field(0.0, ge=0, description="Temperature of the judge.")
    max_tokens: Annotated[int, Field(ge=1)] | None = Field(
        512,
        description=(
            "Maximum reply length in tokens, including the reasoning of a reasoning model; null = the model's limit."
        ),
    )
    timeout: float = Field(
        60.0,
        gt=0,
        description=(
            "Seconds for one request, from the connection to the last byte; doubled when a request takes longer."
        ),
    )
    attempts: int = Field(4, ge=1, description="Attempts per reply when the server fails, with exponential backoff.")
    patience: float = Field(
        3600.0, ge=0, description="Seconds to wait while the server is overloaded or limits the rate."
    )
    parallel: int = Field(8, ge=1, le=256, description="Number of concurrent requests.")

    @model_validator(mode="after")
    def _check_endpoint(self) -> EndpointConfig:
        why = "`instruction` must contain {response}, or every response gets the same question"
        refuse("{response}" not in self.instruction, "endpoint.instruction", why)
        refuse(
            not _is_http_url(self.url),
            "endpoint.url",
            "`url` must be a valid address that begins with http:// or https://",
        )
        refuse(self.lowest >= self.highest, "endpoint.lowest", "`lowest` must be below `highest`")
        return self


def _is_http_url(url: str) -> bool:
    try:
        parts = urlsplit(url)
        return parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:  # a port that is not a number
        return False


class PartConfig(Section):
    """One judge: a reward model or a rule (`use`), or an `endpoint`."""

    shorthand: ClassVar[str | None] = "use"
    use: Text | None = Field(
        None,
        description=(
            "A reward model (folder or Hub id of a sequence classifier), a reward server "
            "(http://HOST:PORT/get_reward), or a rule: the name of a built-in rule, module:function, or "
            "file.py:function."
        ),
    )
    label: Text | None = Field(
        None,
        description=(
            "For a classifier with several labels, such as a sentiment model: the one that is wanted. The score is "
            "its log-odds; MODEL#LABEL is short for both."
        ),
    )
    options: dict[str, Any] = Field({}, description="Keyword arguments of the rule.")
    endpoint: EndpointConfig | None = Field(None, description="A chat model behind an OpenAI-compatible API.")
    principles: Text | None = Field(
        None,
        description=(
            "A file of principles (Constitutional AI); a model is asked how likely it is that a response follows "
            "each one."
        ),
    )
    principles_model: Text | None = Field(
        None, description="The model that is asked: a folder, a Hub id, or https://HOST/v1#MODEL."
    )

    @model_validator(mode="before")
    @classmethod
    def _expand_shorthand(cls, value: Any) -> Any:
        section = {"use": value} if isinstance(value, str) else value
        use = section.get("use") if isinstance(section, dict) else None
        if not isinstance(use, str) or "#" not in use:
            return section
        if "://" not in use:
            model, _, label = use.rpartition("#")
            return {"label": label, **section, "use": model}
        url, _, model = use.partition("#")  # https://HOST/v1#MODEL,VARIABLE, as commands take a chat model
        model, _, variable = model.partition(",")
        rest = {key: inner for key, inner in section.items() if key != "use"}
        endpoint = {"url": url, "model": model}
        if variable:
            endpoint["key_from"] = variable
        return {**rest, "endpoint": endpoint}

    @model_validator(mode="after")
    def _check_single_kind(self) -> PartConfig:
        given = [name for name in ("use", "endpoint", "principles", "parts") if getattr(self, name, None)]
        why = "a judge needs exactly one of `use`, `endpoint`, `principles` and `parts`, not {given}"
        why = t(why, " and ".join(given) or t("none of them"))
        refuse(len(given) != 1, "use", why)
        why = "`principles` and `principles_model` belong together"
        refuse((self.principles is None) != (self.principles_model is None), "principles_model", why)
        refuse(self.options and self.use is None, "options", "`options` are for rules only")
        refuse(self.label and self.use is None, "label", "`label` is for classifiers only")
        return self


def _default_judge_name(judge: Any) -> str:
    use = judge.get("use", "part") if isinstance(judge, dict) else judge
    if not isinstance(use, str):
        return "part"
    return re.split("[:/]", use)[-1]


def name_judges(judges: Sequence[Any]) -> dict[str, Any]:
    """Name each judge after its function or file. Duplicate names get their position as a suffix."""
    names = [_default_judge_name(judge) for judge in judges]
    named = {}
    for position, (name, judge) in enumerate(zip(names, judges, strict=True), 1):
        unique_name = f"{name}{position}" if names.count(name) > 1 else name
        named[unique_name] = judge
    return named


class JudgeConfig(PartConfig):
    """What scores responses: one judge, or several `parts` whose scores are combined."""

    parts: dict[JudgeName, PartConfig] = Field({}, description="Several judges by name.")
    weights: dict[Text, float] = Field(
        {}, description="Weight of each part in the sum, by name or as a list; the default is 1."
    )
    safety: Text | None = Field(
        None,
        description=(
            "One of two parts: its score is used for responses that it finds unsafe, the other part's score for all "
            "others (Llama 2's rule, 2307.09288). null adds the parts up."
        ),
    )
    safety_threshold: float = Field(
        0.15, gt=0, lt=1, description="A response is unsafe if the sigmoid of `safety` is below this."
    )

    @model_validator(mode="before")
    @classmethod
    def _expand_lists(cls, value: Any) -> Any:
        """Expand `[a.py:f, b.py:g]` to parts named after the functions, and a list of weights to a mapping."""
        section = {"use": value} if isinstance(value, list) else value
        if not isinstance(section, dict):
            return section
        for name in ("use", "parts"):
            if isinstance(section.get(name), list):
                section = {
                    "parts": name_judges(section[name]),
                    **{key: inner for key, inner in section.items() if key != name},
                }
        weights = section.get("weights")
        parts = section.get("parts")
        if isinstance(weights, list) and isinstance(parts, dict):
            refuse(
                len(weights) != len(parts),
                "weights",
                t("there are {n} `weights` for {judges} judges: give one for each", len(weights), len(parts)),
            )
            section = {**section, "weights": dict(zip(parts, weights, strict=True))}
        return section

    @model_validator(mode="after")
    def _check_parts(self) -> JudgeConfig:
        referenced = list(self.weights)
        if self.safety:
            referenced.append(self.safety)
        for name in referenced:
            refuse(
                name not in self.parts,
                "weights",
                t("{name!r} is not one of the `parts`: {parts}", name, ", ".join(self.parts) or t("there are none")),
            )
        refuse(
            self.safety and (len(self.parts) != 2 or self.weights), "safety", "`safety` needs two parts and no weights"
        )
        return self


def parse_judge_config(word: str) -> JudgeConfig:
    """Parse a judge from the command line: a .yaml file with a judge section, or a value of `use`."""
    if word.endswith((".yaml", ".yml")):
        if not Path(word).is_file():
            raise UserError(
                "no such file",
                where=word,
                fix="Write a judge's section there: `use`, `endpoint`, `principles` or `parts`.",
            )
        return configfile.load_config(JudgeConfig, Path(word))
    return JudgeConfig.model_validate({"use": word})
