"""Escaping of control tokens such as `<|im_end|>`: only the chat template emits them, in messages they are text."""

from __future__ import annotations

import json
import re
import secrets
from collections.abc import Iterable
from functools import cached_property
from typing import Any

from preftune.errors import UserError


class ControlTokens:
    """Encodes rendered chats so that no message can end its turn or open another one.

    Call `hide` on each message before the template renders it, and `encode` on the rendered text. A text in which
    nothing was hidden is encoded by the original tokenizer.

    Other texts are encoded by a copy of the tokenizer in which every control token has a random name. The tokens that
    the template wrote are renamed too, so the copy reads the hidden ones as ordinary text, and splits and merges
    everything as the original does.
    """

    def __init__(self, tokenizer: Any, tokens: Iterable[str]) -> None:
        self.tokenizer = tokenizer
        # Longest first, so that a token is matched before any token that is its prefix.
        self.tokens = sorted(tokens, key=lambda token: (-len(token), token))
        self._control = re.compile("|".join(map(re.escape, self.tokens)) or r"(?!)")
        self._key = secrets.token_hex(8)  # random, so that no text can contain a name
        self._hidden = re.compile(rf"\({self._key}:(\d+)\)")
        self._last_ending: tuple[str, list[int]] = ("", [])

    def hide(self, text: str) -> str:
        """Replace each control token in a message with a placeholder."""
        return self._control.sub(lambda match: f"({self._key}:{self.tokens.index(match[0])})", text)

    def find(self, text: str) -> list[str]:
        """Return the control tokens in a message."""
        return self._control.findall(text)

    def has_hidden(self, text: str) -> bool:
        """Return whether `hide` replaced a control token in the text."""
        return self._key in text

    def show(self, text: str) -> str:
        """Restore the control tokens that `hide` replaced."""
        return self._hidden.sub(lambda match: self.tokens[int(match[1])], text)

    def encode(self, text: str) -> list[int]:
        """Tokenize a rendered text. Raises `UserError` if it has hidden tokens and the tokenizer is not a fast one."""
        if not self.has_hidden(text):
            return self._encode_plain(text)
        renamed = self._control.sub(lambda match: self._name(match[0]), text)
        copy, ids = self._copy
        return [ids.get(token, token) for token in copy.encode(self.show(renamed), add_special_tokens=False).ids]

    def encode_continuation(self, text: str, text_ids: list[int], continuation: str) -> list[int] | None:
        """Return the ids that `continuation` adds to `text`, or None if it changes `text_ids`, the ids of `text`."""
        if not self.has_hidden(text) and not self.has_hidden(continuation):
            text, text_ids = self._drop_settled_start(text, text_ids)
        together = self.encode(text + continuation)
        return together[len(text_ids) :] if together[: len(text_ids)] == text_ids else None

    def _drop_settled_start(self, text: str, ids: list[int]) -> tuple[str, list[int]]:
        """Return the text and its ids from the last boundary token on, so that a long prompt is tokenized only once.

        A fast tokenizer splits a text at its added tokens and encodes the pieces independently.
        """
        position = next((index for index in reversed(range(len(ids))) if ids[index] in self._boundaries), 0)
        start = text.rfind(self._boundaries[ids[position]]) if position else -1
        if start > 0 and self._encode_cached(text[start:]) == ids[position:]:
            return text[start:], ids[position:]
        return text, ids

    @cached_property
    def _boundaries(self) -> dict[int, str]:
        """The control tokens, by id, that the tokenizer splits at whatever precedes them."""
        if self._backend is None or self._backend.encode_special_tokens:
            return {}
        added = self._backend.get_added_tokens_decoder()
        contents = "\0".join(token.content for token in added.values())
        boundaries = {}
        for index, token in added.items():
            depends_on_context = token.normalized or token.single_word or token.lstrip
            if not depends_on_context and token.content in self.tokens and contents.count(token.content) == 1:
                boundaries[index] = token.content
        return boundaries

    def _encode_cached(self, text: str) -> list[int]:
        """Tokenize the end of a prompt, which is the same for most records."""
        cached = self._last_ending
        if cached[0] != text:
            cached = self._last_ending = (text, self._encode_plain(text))
        return cached[1]

    def _encode_plain(self, text: str) -> list[int]:
        backend = self._backend
        if backend is None or backend.truncation or backend.padding:  # a call of the tokenizer resets these
            return list(self.tokenizer(text, add_special_tokens=False).input_ids)
        return list(backend.encode(text, add_special_tokens=False).ids)

    @cached_property
    def _backend(self) -> Any:
        """The Rust tokenizer, which is faster to call directly; None if the Python class adds something to it."""
        from transformers import PreTrainedTokenizerFast

        kind = type(self.tokenizer)
        for name in ("__call__", "_encode_plus", "_switch_to_input_mode"):
            if getattr(kind, name, None) is not getattr(PreTrainedTokenizerFast, name, None):
                return None
        backend = self.tokenizer.backend_tokenizer
        return backend if backend.encode_special_tokens == self.tokenizer.split_special_tokens else None

    def _name(self, token: str) -> str:
        return f"[{self._key}:{self.tokens.index(token)}]"

    @cached_property
    def _copy(self) -> tuple[Any, dict[int, int]]:
        """The tokenizer with renamed control tokens, and a map from its added tokens' ids to the original ids."""
        from tokenizers import Tokenizer

        if not getattr(self.tokenizer, "is_fast", False):
            what = (
                "a message has a control token in its text, and this model's tokenizer cannot read it as ordinary text"
            )
            raise UserError(
                what, where="model", fix="Take it out of the message, or use a model with a tokenizer.json."
            )
        names = {token: self._name(token) for token in self.tokens}
        state = json.loads(self.tokenizer.backend_tokenizer.to_str())
        added = {names.get(token["content"], token["content"]): token["id"] for token in state["added_tokens"]}
        for token in state["added_tokens"]:
            token["content"] = names.get(token["content"], token["content"])
        model = state["model"]
        if isinstance(model["vocab"], dict):
            model["vocab"] = {names.get(piece, piece): index for piece, index in model["vocab"].items()}
        else:
            model["vocab"] = [[names.get(piece, piece), score] for piece, score in model["vocab"]]
        if "merges" in model:
            model["merges"] = [pair for pair in model["merges"] if "".join(pair) not in names]
        if model.get("unk_token"):
            model["unk_token"] = names.get(model["unk_token"], model["unk_token"])
        copy = Tokenizer.from_str(json.dumps(state))
        original_ids = {}
        for token, original_id in added.items():
            copy_id = copy.token_to_id(token)
            if copy_id is not None:
                original_ids[copy_id] = original_id
        return copy, original_ids
