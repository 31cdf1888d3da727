"""Control tokens, such as `<|im_end|>`, belong to the chat template. In the text of a message the same characters are ordinary text."""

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

    `hide` is called on the text of each message before the template renders it, `encode` on the rendered text. A text in which nothing
    was hidden gives the tokenizer's own ids.

    For the others there is a copy of the tokenizer in which every control token has a random name. The tokens that the template wrote are
    renamed too, and the copy reads what was hidden as ordinary text. So both kinds of text are split and merged as the tokenizer always
    does it.
    """

    def __init__(self, tokenizer: Any, tokens: Iterable[str]) -> None:
        self.tokenizer = tokenizer
        self.tokens = sorted(
            tokens, key=lambda token: (-len(token), token)
        )  # a longer token goes before one that it begins with
        self._control = re.compile("|".join(map(re.escape, self.tokens)) or r"(?!)")
        self._key = secrets.token_hex(8)  # random, so that no text can contain a name
        self._hidden = re.compile(rf"\({self._key}:(\d+)\)")

    def hide(self, text: str) -> str:
        """The text of a message with a placeholder for each control token in it."""
        return self._control.sub(lambda match: f"({self._key}:{self.tokens.index(match[0])})", text)

    def show(self, text: str) -> str:
        """The text with what `hide` replaced."""
        return self._hidden.sub(lambda match: self.tokens[int(match[1])], text)

    def encode(self, text: str) -> list[int]:
        """Token ids of a rendered text. Raises UserError if something is hidden in it and the tokenizer has no fast version."""
        if self._key not in text:
            return list(self.tokenizer(text, add_special_tokens=False).input_ids)
        renamed = self._control.sub(lambda match: self._name(match[0]), text)
        copy, ids = self._copy
        return [ids.get(token, token) for token in copy.encode(self.show(renamed), add_special_tokens=False).ids]

    def _name(self, token: str) -> str:
        return f"[{self._key}:{self.tokens.index(token)}]"

    @cached_property
    def _copy(self) -> tuple[Any, dict[int, int]]:
        """The tokenizer with renamed control tokens, and the id in the tokenizer of each of its added tokens."""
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
        return copy, {
            number: index for token, index in added.items() if (number := copy.token_to_id(token)) is not None
        }
