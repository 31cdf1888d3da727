"""A response is tokenized after the end of its prompt alone, with the ids that it has after the whole prompt."""

from __future__ import annotations

import itertools

import pytest
from tokenizers import AddedToken, Tokenizer, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

from preftune.data.packing.control import ControlTokens
from tests import tiny


def make_metaspace_tokenizer(**options: bool) -> PreTrainedTokenizerFast:
    """Return a tokenizer that, like Llama's, puts a space before the first piece of a text and no other."""
    vocabulary = {piece: index for index, piece in enumerate(["▁", *"the.:\n", "th", "▁th"])}
    backend = Tokenizer(models.BPE(vocabulary, [("t", "h"), ("▁", "th")]))
    backend.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first", split=False)
    backend.add_special_tokens([AddedToken("<|user|>", special=True, **options)])
    return PreTrainedTokenizerFast(tokenizer_object=backend)


@pytest.mark.parametrize("kind", ["bytes", "metaspace", "lstrip", "rstrip", "single_word", "normalized"])
def test_the_ids_are_those_of_the_whole_text(kind: str) -> None:
    if kind == "bytes":
        tokenizer = tiny.tokenizer()
    else:
        tokenizer = make_metaspace_tokenizer(**({} if kind == "metaspace" else {kind: True}))
    control = ControlTokens(tokenizer, ["<|user|>"])
    pieces = ["", "t", " ", "he.", "\n", "<|user|>"]
    for start, end, body in itertools.product(pieces, repeat=3):
        prompt = f"the {start}<|user|>{end}"
        ids, whole = tokenizer([prompt, prompt + body], add_special_tokens=False).input_ids
        assert control.encode(prompt) == ids
        expected = whole[len(ids) :] if whole[: len(ids)] == ids else None
        assert control.encode_continuation(prompt, ids, body) == expected
