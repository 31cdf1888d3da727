"""The table of formats: each has a name, the fields that identify it, and a function from a row to a record."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from preftune.data.dataset import Dropped
from preftune.data.formats import choices, open_webui, preference, several, single, steps
from preftune.data.formats.fields import Row, checked
from preftune.data.formats.identity import record_id
from preftune.data.formats.own import own
from preftune.data.formats.single import chatgpt, is_chatgpt
from preftune.data.formats.transcripts import columns_of_message, conversation_in
from preftune.data.formats.turn_labels import split_rated_prompts, split_rated_turns
from preftune.data.formats.turns import images_in
from preftune.data.images import COLUMNS, with_images
from preftune.data.reasons import RowError
from preftune.data.records import Example


@dataclass(frozen=True, slots=True)
class Format:
    """A row has this format if it has all `fields` and none of `unlike`, all columns of one of the `layouts`, and `shape` accepts it."""

    name: str
    about: str
    fields: tuple[str, ...]
    parse: Callable[[Row], Example]
    unlike: tuple[str, ...] = ()
    shape: Callable[[Row], bool] = lambda row: True
    layouts: tuple[tuple[str, ...], ...] = ((),)
    prompts: bool = True
    """Whether its records have a prompt."""
    split: Callable[[Row], Sequence[Row | Example]] | None = None
    """For formats in which a row can give several records: returns a row or a record for each."""

    def recognise(self, row: Any) -> bool:
        """Whether the row has this format. Its values may still be unusable, such as an empty response."""
        if not isinstance(row, Mapping):
            return False
        has_all = lambda names: all(name in row for name in names)
        return has_all(self.fields) and not any(name in row for name in self.unlike) and any(map(has_all, self.layouts)) and self.shape(row)

    def record(self, row: Any, where: str = "", *, responses: bool = True) -> Example | Dropped:
        """The row as a record, or the reason why it cannot be one. Without `responses` the row needs a prompt only."""
        try:
            if isinstance(row, RowError):
                raise row
            example = row if isinstance(row, Example) else self.parse(row)
            if not isinstance(row, Example) and (images_in(example.prompt) or any(name in row for name in COLUMNS)):
                example = with_images(example, row)
            example = checked(example, responses, prompt=self.prompts or not responses)
        except _ROW_ERRORS as error:
            return _dropped(error, where)
        return replace(example, id=example.id or record_id(example), where=where)

    def records(self, row: Any, where: str = "", *, responses: bool = True) -> list[Example | Dropped]:
        """As `record`, for all records of the row: a conversation with rated answers has one for each answer."""
        try:
            parts = self.split(row) if self.split and isinstance(row, Mapping) else [row]
        except _ROW_ERRORS as error:
            return [_dropped(error, where)]
        return [self.record(part, where, responses=responses) for part in parts]


_ROW_ERRORS = (RowError, KeyError, AttributeError, IndexError, TypeError, ValueError)
"""What a parser raises for a row that is unlike the others."""


def _dropped(error: Exception, where: str) -> Dropped:
    if isinstance(error, RowError):
        return Dropped(where, error.reason, error.detail)
    if isinstance(error, KeyError):
        return Dropped(where, "missing_field", str(error.args[0]))
    return Dropped(where, "wrong_type", str(error))


def _list_of(kind: type, *names: str) -> Callable[[Row], bool]:
    """Whether all of these fields that exist are lists of this type. Nulls are ignored."""

    def shape(row: Row) -> bool:
        values = [row[name] for name in names if row.get(name) is not None]
        items = [item for value in values if isinstance(value, list) for item in value if item is not None]
        return bool(values) and all(isinstance(value, list) for value in values) and all(isinstance(item, kind) for item in items)

    return shape


def _is_own(row: Row) -> bool:
    """Whether `responses` are ours: other tools write the model beside the text."""
    items = [item for item in row["responses"] or () if item]
    return _list_of(dict, "responses")(row) and (not items or any("model" not in item and "text" in item for item in items))


_PROMPTS = ("prompt", "query", "instruction", "src", "conversations", "question", "input", "problem", "trajectory")
_PAIR = ("chosen", "rejected")
_ANNOTATED = (
    "label", "labels", "sentiment", "emotion", "intent", "entities", "spans", "rating", "stars", "summary", "answer", "translation",
    "target", "class", "is_spam",
)  # fmt: skip
"""What people say of a text, or make of it: then the text is not what is learned."""
_RESPONSES = ("response", "responses", "completion", "completions", "output", *_PAIR)

_FORMATS = (
    Format("preftune", "Preftune's own record", ("prompt", "responses"), own, shape=_is_own),
    Format("prm800k", "PRM800K: steps with alternatives, each rated", ("question", "label"), steps.prm800k,
           shape=lambda row: isinstance(row["label"], dict) and "steps" in row["label"]),
    Format("math-shepherd", "Math-Shepherd: + or - after each step", ("input", "label"), steps.math_shepherd,
           shape=lambda row: steps.SHEPHERD in str(row["input"])),
    Format("steps", "a list of steps and which are right (TRL and others)", (), steps.judged, layouts=steps.LAYOUTS),
    Format("fine-grained", "FineGrainedRLHF: errors as spans", ("question", "prediction 1", "feedback", "preference"), steps.fine_grained),
    Format("ultrafeedback", "UltraFeedback: K completions rated by aspect", ("instruction", "completions"), several.listed),
    Format("nemo-rl", "NeMo RL: ranked completions", ("context", "completions"), several.listed, shape=several.has_objects),
    Format("generations", "chat messages and several replies (distilabel)", ("messages", "generations"), several.listed),
    Format("pro", "PRO: prefix, suffix and reward of K responses", ("prefix", "suffix", "reward"), several.pro),
    Format("kwise", "K responses with scores (RRHF, KnowPAT)", ("query", "responses"), several.listed, shape=_list_of(str, "responses")),
    Format("kwise-prompt", "the same with `prompt`", ("prompt", "responses"), several.listed, shape=_list_of(str, "responses")),
    Format("dsp-domains", "DSP: one response for each domain", ("query", "responses"), several.listed),
    Format("multiple-choice", "answers to choose from (BIG-bench, MMLU, ARC)", (), choices.multiple_choice,
           shape=choices.is_multiple_choice),
    Format("text-score", "K transcripts with scores (DSP, WebGPT)", ("text", "score"), several.text_score, shape=_list_of(str, "text")),
    Format("oasst", "Open Assistant: ranked replies to a first message", ("prompt",), several.oasst,
           shape=lambda row: isinstance(row["prompt"], Mapping) and isinstance(row["prompt"].get("replies"), list)),
    Format("paddlenlp-preference", "PaddleNLP pairs", ("src", "tgt", "response", "sort"), several.paddlenlp_preference),
    Format("sharegpt-preference", "ShareGPT pairs", ("conversations", *_PAIR), preference.chat_preference),
    Format("messages-preference", "chat messages and two replies (axolotl)", ("messages", *_PAIR), preference.chat_preference,
           unlike=_PROMPTS),
    Format("swift-preference", "ms-swift pairs", ("messages",), preference.swift_preference, shape=preference.is_swift),
    Format("numbered-preference", "one chosen and several rejected responses", (), several.numbered,
           shape=several.has_numbered),
    Format("alpaca-preference", "Alpaca pairs", ("instruction", *_PAIR), preference.alpaca_preference),
    Format("trl-preference", "TRL pairs, explicit prompt", ("prompt", *_PAIR), preference.trl_preference),
    Format("trl-preference-implicit", "TRL pairs of whole conversations", _PAIR, preference.trl_preference, unlike=_PROMPTS,
           shape=preference.are_conversations),
    Format("hh", "Anthropic HH transcripts", _PAIR, several.hh, unlike=_PROMPTS,
           shape=lambda row: all(isinstance(row[name], str | None) for name in _PAIR)),
    Format("arena", "Chatbot Arena: two conversations and the winner", (), several.arena, layouts=several.ARENA),
    Format("nectar", "a list of answers with their ranks or scores (Nectar)", (), several.listed,
           unlike=("response", "completion", "answer", "output", *_PAIR), shape=several.has_objects),
    Format("webgpt", "WebGPT: two answers with scores", ("question", "answer_0", "answer_1", "score_0", "score_1"), several.webgpt),
    Format("summaries", "OpenAI: two summaries and the better one", ("info", "summaries", "choice"), several.summaries),
    Format("prodigy", "Prodigy: accepted and rejected responses", ("answer",), several.prodigy, shape=several.is_prodigy),
    Format("two-responses", "two responses and which is better", (), several.compared, layouts=several.LAYOUTS),
    Format("ratings", "HelpSteer: one response rated by attribute", ("prompt", "response", "helpfulness"), several.rated),
    Format("trl-unpaired", "TRL unpaired preference (KTO)", ("prompt", "completion", "label"),
           lambda row: single.trl_completion(row, ("label",)), shape=lambda row: not isinstance(row["label"], dict | list)),
    Format("trl-completion", "TRL prompt-completion", ("prompt", "completion"), single.trl_completion),
    Format("open-webui", "chats or feedback exported from Open WebUI", (), open_webui.parse_last, shape=open_webui.is_export,
           split=open_webui.parse_all),
    Format("sharegpt", "ShareGPT conversations", ("conversations",), single.chat, split=split_rated_turns),
    Format("messages-response", "chat messages and the reply (distilabel)", ("messages",), single.answered, shape=single.is_answered),
    Format("messages", "chat messages", ("messages",), single.chat, split=split_rated_turns),
    Format("chatgpt", "conversations exported from ChatGPT", ("mapping",), chatgpt, shape=is_chatgpt),
    Format("gemini", "Gemini's messages", ("contents",), single.gemini, shape=_list_of(dict, "contents"), split=split_rated_turns),
    Format("text", "a whole conversation in one text (Alpaca, Guanaco, ChatML)", ("text",), single.whole_text,
           shape=lambda row: isinstance(row["text"], str) and not isinstance(row.get("label"), list) and any(conversation_in(row["text"]))),
    Format("plain-text", "text to learn as it is (continued pretraining)", ("text",), single.plain_text,
           unlike=(*_ANNOTATED, "role", *_PROMPTS, *_RESPONSES), prompts=False,
           shape=lambda row: isinstance(row["text"], str | None) and columns_of_message(row) is None),
    Format("alpaca", "Alpaca instructions", ("instruction", "output"), single.alpaca),
    Format("paddlenlp", "PaddleNLP SFT data", ("src", "tgt"), single.src_tgt),
    Format("advertisegen", "AdvertiseGen", ("content", "summary"), single.advertise_gen),
    Format("question-answer", "worked answers (GSM8K)", ("question", "answer"), single.question_answer,
           shape=lambda row: isinstance(row["question"], str | list | None) and not isinstance(row["answer"], Mapping)
           and not (single.is_worked(row) or choices.names_choice(row))),
)  # fmt: skip
FORMATS = {row.name: row for row in _FORMATS}
"""The first format that recognises a row is used, so specific formats come first."""

_OPTIONAL = ("system", "history", "label", "score_chosen", "score_rejected", "margin", "reference_answer", "source", "annotator")
FIELDS = tuple(dict.fromkeys([name for form in FORMATS.values() for name in form.fields] + [*_OPTIONAL]))
"""What `data.columns` can name."""

_PROMPT_FORMATS = (
    Format("prompts", "prompts without responses", ("prompt",), single.only_prompt, unlike=_RESPONSES,
           shape=lambda row: not choices.names_choice(row)),
    Format("prompts-messages", "chat messages", ("messages",), single.chat_only, unlike=_PAIR,
           shape=lambda row: not preference.is_swift(row), split=split_rated_prompts),
    Format("prompts-sharegpt", "ShareGPT conversations", ("conversations",), single.chat_only, unlike=_PAIR, split=split_rated_prompts),
    Format("prompts-alpaca", "instructions without responses", ("instruction",), single.only_prompt, unlike=(*_RESPONSES, "answer")),
    Format("prompts-question", "questions without answers", ("question",), single.only_prompt, unlike=(*_RESPONSES, "answer"),
           shape=lambda row: not choices.names_choice(row)),
)  # fmt: skip
PROMPT_FORMATS = {row.name: row for row in _PROMPT_FORMATS}
"""Formats without responses. They are tried first when only prompts are needed."""
