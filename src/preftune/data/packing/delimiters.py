"""The text that a chat template writes around turns, and the token that ends an assistant turn."""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from typing import Any

from preftune.data.packing.template import (
    END_AT_ANSWER_WRAPPER,
    PLAIN_CHAT_TEMPLATE,
    ChatTemplate,
    requires_content_parts,
)
from preftune.data.packing.turn_format import ANSWER, QUESTION
from preftune.data.records import Message
from preftune.errors import UserError
from preftune.language import t


def probe_turn_delimiters(tokenizer: Any) -> tuple[str, str, str, str]:
    """Return the template's text before a question, between it and the answer, and after the answer.

    The fourth item is the white space that the template puts between the generation prompt and the answer.
    """
    try:
        text = _render_probe(tokenizer, [QUESTION, ANSWER])
        prompt = _render_probe(tokenizer, [QUESTION])
    except Exception as error:
        what = t("the chat template failed on a plain user/assistant exchange: {error}", error)
        raise UserError(what, where="chat_template") from error
    before, _, rest = text.partition(QUESTION)
    between, answered, after = rest.partition(ANSWER)
    if not answered:
        return before, between, "", ""
    space = between.removeprefix(prompt.partition(QUESTION)[2])
    return before, between, after, space if space.isspace() else ""


def _render_probe(tokenizer: Any, texts: Sequence[str]) -> str:
    """Render alternating user and assistant turns, with the generation prompt after a user turn."""
    in_parts = requires_content_parts(tokenizer)
    messages = []
    for index, text in enumerate(texts):
        content = [{"type": "text", "text": text}] if in_parts else text
        messages.append({"role": "assistant" if index % 2 else "user", "content": content})
    fallback = None if tokenizer.chat_template else PLAIN_CHAT_TEMPLATE
    options = {"chat_template": fallback, "tokenize": False, "add_generation_prompt": len(texts) % 2 == 1}
    return str(tokenizer.apply_chat_template(messages, **options))


def find_turn_end(tokenizer: Any, written: Sequence[int], declared: Collection[int]) -> int:
    """Return the end-of-turn token, given the special tokens `written` after an answer and the model's EOS tokens.

    It is the first one written, or else EOS. If that only closes the message, as in `<|END_RESPONSE|><|END_OF_TURN|>`,
    it is the EOS token that follows it in every turn, not only at the end of the conversation.
    """
    if not written:
        if tokenizer.eos_token_id is None:
            what = "the tokenizer has no EOS token and the chat template has no end-of-turn token"
            raise UserError(what, where="model", fix="Set `eos_token` in the model's tokenizer_config.json.")
        return int(tokenizer.eos_token_id)
    end = next((token for token in written if token in declared), written[0])
    if end == written[0]:
        return end
    try:
        history = _render_probe(tokenizer, ["Hi", ANSWER, QUESTION])
    except Exception:  # templates raise errors of many kinds
        return written[0]
    between = history.partition(ANSWER)[2].partition(QUESTION)[0]
    return end if tokenizer.convert_ids_to_tokens(end) in between else written[0]


def patch_template_for_scoring(tokenizer: Any, template: ChatTemplate, adds_bos: bool) -> None:
    """Patch the tokenizer's copy of `template` to render from BOS to the last end-of-turn token."""
    after = probe_turn_delimiters(template.tokenizer)[2]
    question = template.content(Message("user", QUESTION))
    written = tokenizer.apply_chat_template([{"role": "user", "content": question}], tokenize=False)
    end = template.turn_end
    bos = ""
    if adds_bos and not written.startswith(tokenizer.bos_token):
        bos = "{{ bos_token }}"
    if after == end and not bos:
        return
    word = json.dumps(end, ensure_ascii=False)
    if end in after:
        answered = f"whole.rpartition({word})[0] ~ {word}"
    else:
        answered = f"whole ~ {word}"

    def wrap(source: str) -> str:
        return END_AT_ANSWER_WRAPPER.format(template=bos + source.removesuffix("\n"), answered=answered)

    current = tokenizer.chat_template
    if isinstance(current, dict):
        tokenizer.chat_template = {name: wrap(text) for name, text in current.items()}
    else:
        tokenizer.chat_template = wrap(current)
