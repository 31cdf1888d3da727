"""Prompt layouts: where a model gets the retrieved passages.

Records always have the passages in their system turn, and models are trained that way. The user-turn layout is applied
only when an answer is sampled for a user, and only to models that Preftune did not train.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, Literal

from preftune.config.model_name import resolve_hub_id
from preftune.data.records import RETRIEVAL_KEY
from preftune.data.retrieval import get_context_passages, message_with_context
from preftune.judges.groundedness.claims import is_courtesy
from preftune.judges.groundedness.entailment import is_english
from preftune.runs.model_card import CARD_FILE, is_trained_by_preftune

Turns = Sequence[Mapping[str, Any]]
PromptLayout = Literal["system", "user"]

UNTRAINED_MODEL_LAYOUT: PromptLayout = "system"
"""The layout for models that have not learned one. Chosen in `studies/grounding/customers.py`."""

_INSTRUCTIONS = (
    "Answer the customer's question in one short sentence, using only the documents. "
    "If they do not contain the answer, say: I don't know."
)
_QUESTION_TEMPLATE = "Documents:\n{passages}\n\nQuestion: {question}"
_EXAMPLE_PASSAGE = "Bike hire: a bike costs $15 a day. Helmets are free."
_EXAMPLES = (("Do you repair scooters?", "I don't know."), ("how much to rent a bicycle", "A bike costs $15 a day."))


def choose_layout(model: str) -> PromptLayout:
    """Return the layout for a folder, a Hub id or an endpoint.

    Only a model card can show that a model was not trained with passages in the system turn. Endpoints, GGUF files and
    checkpoints have none.
    """
    if UNTRAINED_MODEL_LAYOUT == "system" or "://" in model:
        return "system"
    folder = Path(model).expanduser()
    if not folder.exists():
        folder = _download_model_card(model) or folder
    if not (folder / CARD_FILE).is_file() or is_trained_by_preftune(folder):
        return "system"
    return UNTRAINED_MODEL_LAYOUT


@lru_cache(64)
def _download_model_card(model: str) -> Path | None:
    """Return the folder with a Hub model's card, or None if it is not available."""
    from huggingface_hub import hf_hub_download

    repository, _, revision = resolve_hub_id(model).partition("@")
    with suppress(Exception):  # loading the model reports what is wrong with its name or the network
        return Path(hf_hub_download(repository, CARD_FILE, revision=revision or None)).parent
    return None


def fits_user_layout(turns: Turns) -> bool:
    """Return whether the layout's English examples suit a conversation: it ends with a question that has passages."""
    passages = get_context_passages(message_with_context(turns[0]))
    question = turns[-1]["content"]
    if not passages or turns[-1]["role"] != "user" or is_courtesy(question):
        return False
    return is_english("\n".join(passages), question)


def move_passages_to_user_turn(turns: Turns) -> list[dict[str, Any]]:
    """Return a conversation with its passages before the last question, after two examples, of which one abstains."""
    context = message_with_context(turns[0])
    *history, last = turns[1:]
    system_prompt = context.extra.get(RETRIEVAL_KEY, {}).get("before", "")
    prompt: list[dict[str, Any]] = [{"role": "system", "content": f"{system_prompt}\n\n{_INSTRUCTIONS}".lstrip()}]
    for question, answer in _EXAMPLES:
        asked = _QUESTION_TEMPLATE.format(passages=_EXAMPLE_PASSAGE, question=question)
        prompt += [{"role": "user", "content": asked}, {"role": "assistant", "content": answer}]
    asked = _QUESTION_TEMPLATE.format(passages="\n\n".join(get_context_passages(context)), question=last["content"])
    return [*prompt, *map(dict, history), {**last, "content": asked}]
