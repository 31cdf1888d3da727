"""A tokenizer as llama.cpp reads it: its tokens with their kinds, how they are merged, and how a text is cut before that."""

from __future__ import annotations

import json
import re
from typing import Any

from tokenizers import Regex
from tokenizers.pre_tokenizers import ByteLevel, PreTokenizer, Sequence, Split

from preftune.data.packing.chat import ChatTokenizer
from preftune.experiments.export.architectures import refusal
from preftune.language import t

_GPT2 = r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+"
_SHORT = "(?i:'s|'t|'re|'ve|'m|'ll|'d)"
_SPACES = r"\s*[\r\n]+|\s+(?!\S)|\s+"
_REST = rf"| ?[^\s\p{{L}}\p{{N}}]+[\r\n]*|{_SPACES}"
_WORD = r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]"
_CASED = rf"{_WORD}*[\p{{Ll}}\p{{Lm}}\p{{Lo}}\p{{M}}]+%s|{_WORD}+[\p{{Ll}}\p{{Lm}}\p{{Lo}}\p{{M}}]*%s"
CUTS: tuple[tuple[str, bool, tuple[str, ...]], ...] = (
    ("gpt-2", False, (_GPT2,)),
    ("smollm", False, (r"\p{N}", _GPT2)),
    ("qwen2", False, (rf"{_SHORT}|[^\r\n\p{{L}}\p{{N}}]?\p{{L}}+|\p{{N}}{_REST}",)),
    ("llama-bpe", True, (rf"{_SHORT}|[^\r\n\p{{L}}\p{{N}}]?\p{{L}}+|\p{{N}}{{1,3}}{_REST}",)),
    ("dbrx", False, (rf"{_SHORT}|[^\r\n\p{{L}}\p{{N}}]?\p{{L}}+|\p{{N}}{{1,3}}{_REST}",)),
    ("tekken", True, (_CASED % ("", "") + rf"|\p{{N}}| ?[^\s\p{{L}}\p{{N}}]+[\r\n/]*|{_SPACES}",)),
    (
        "gpt-4o",
        False,
        (_CASED % (f"{_SHORT}?", f"{_SHORT}?") + rf"|\p{{N}}{{1,3}}| ?[^\s\p{{L}}\p{{N}}]+[\r\n/]*|{_SPACES}",),
    ),
)
"""llama.cpp's names for ways to cut a text, whether a word that is a token stays whole whatever the merges say, and the expressions."""
PROBE = (
    "It's WE'LL I'm iPhone HTTPServer naïve cafe\u0301 Ünï 東京 слово ३४ ½ 1234567 3.14 x2y "
    "  two   spaces\t\ttabs\n\n\nlines \r\n  end?!\n /path//\n a_b (c) 'quoted' #1 ... 🙂🙂 हिन्दी  "
)
"""A text that each way cuts differently."""


def describe(writer: Any, chat: ChatTokenizer, embeddings: int, model: str) -> None:
    """Write the tokenizer and the chat template to a `gguf.GGUFWriter`. Raises UserError for a tokenizer that llama.cpp does not know."""
    import gguf

    tokenizer, kind = chat.tokenizer, gguf.TokenType
    inner = json.loads(tokenizer.backend_tokenizer.to_str())
    merges = [pair.split(" ") if isinstance(pair, str) else pair for pair in inner["model"].get("merges", ())]
    if inner["model"]["type"] != "BPE":
        raise refusal(t("Preftune writes no GGUF file with a tokenizer of type {type}", inner["model"]["type"]), model)

    texts, kinds = [f"[PAD{n}]" for n in range(embeddings)], [kind.UNUSED] * embeddings
    for text, number in inner["model"]["vocab"].items():
        if number < embeddings:
            byte = inner["model"]["byte_fallback"] and len(text) == 6 and text.startswith("<0x")
            texts[number], kinds[number] = text, kind.BYTE if byte else kind.NORMAL
    for number, token in tokenizer.added_tokens_decoder.items():
        if number < embeddings:
            control = token.special or number in chat.turn_ends or token.content in chat.template_tokens
            texts[number], kinds[number] = token.content, kind.CONTROL if control else kind.USER_DEFINED
    if "ByteLevel" in json.dumps(inner["pre_tokenizer"]):
        writer.add_tokenizer_model("gpt2")
        writer.add_tokenizer_pre(
            _cut(tokenizer.backend_tokenizer.pre_tokenizer, inner["model"]["ignore_merges"], model)
        )
        writer.add_token_merges([" ".join(pair) for pair in merges])
    elif inner["model"]["byte_fallback"]:
        writer.add_tokenizer_model("llama")
        writer.add_tokenizer_pre("default")
        writer.add_token_scores(_scores(texts, merges))
        texts = [
            text.replace("▁", " ") if known == kind.USER_DEFINED else text
            for text, known in zip(texts, kinds, strict=True)
        ]
        # llama.cpp writes a space before the text behind every control token, or before none. In a chat there is always one.
        before = [tokenizer.convert_ids_to_tokens(chat.turn_end)] if chat.has_template else []
        writer.add_add_space_prefix(tokenizer.tokenize("".join([*before, "a"])) != [*before, "a"])
        if tokenizer.unk_token_id is not None:
            kinds[tokenizer.unk_token_id] = kind.UNKNOWN
    else:
        raise refusal("llama.cpp does not know this tokenizer", model)
    writer.add_token_list(texts)
    writer.add_token_types(kinds)
    _special(writer, chat)


def name_for(chat: ChatTokenizer, model: str) -> str:
    """The model's name in the file. Where it has "phi-3" in it, llama.cpp leaves out white space behind control tokens, as Phi-3 does."""
    name = re.sub("phi-?3", "phi 3", model, flags=re.IGNORECASE)
    tokens = {token.content: token.rstrip for token in chat.tokenizer.added_tokens_decoder.values()}
    question = [{"role": "user", "content": "a"}]
    asked = (
        chat.tokenizer.apply_chat_template(question, tokenize=False, add_generation_prompt=True)
        if chat.has_template
        else ""
    )
    if not any(strips and re.search(re.escape(token) + r"\s", asked) for token, strips in tokens.items()):
        return name
    if not tokens.keys() >= {"<unk>", "<s>", "</s>", "<|endoftext|>"}:  # llama.cpp looks for them
        raise refusal("this tokenizer leaves out white space behind control tokens", model)
    return f"{name} (phi-3 tokenizer)"


def _cut(own: PreTokenizer, whole_words: bool, model: str) -> str:
    """llama.cpp's name for the way in which a tokenizer cuts texts."""
    wanted = own.pre_tokenize_str(PROBE)
    for name, whole, expressions in CUTS:
        steps = [Split(Regex(expression), "isolated") for expression in expressions]
        way = Sequence([*steps, ByteLevel(add_prefix_space=False, use_regex=False)])
        if whole == whole_words and way.pre_tokenize_str(PROBE) == wanted:
            return name
    raise refusal("this tokenizer cuts texts in a way for which Preftune has no name of llama.cpp", model)


def _scores(texts: list[str], merges: list[list[str]]) -> list[float]:
    """A score for each token: llama.cpp joins the pair whose token has the highest one, so the order of the merges becomes theirs."""
    order: dict[str, int] = {}
    for pair in merges:
        order.setdefault("".join(pair), len(order))
    return [-float(order.get(text, len(order))) for text in texts]


def _special(writer: Any, chat: ChatTokenizer) -> None:
    """The tokens with a meaning, and the chat template. Every token that ends a turn ends one there too."""
    tokenizer = chat.tokenizer
    eos = chat.turn_end if tokenizer.eos_token_id is None else tokenizer.eos_token_id
    writer.add_eos_token_id(eos)
    writer.add_eot_token_id(chat.turn_end)
    for number, add in (
        (tokenizer.bos_token_id, writer.add_bos_token_id),
        (tokenizer.unk_token_id, writer.add_unk_token_id),
        (tokenizer.pad_token_id, writer.add_pad_token_id),
    ):
        if number is not None:
            add(number)
    writer.add_add_bos_token(
        tokenizer.bos_token_id is not None and tokenizer("a").input_ids[:1] == [tokenizer.bos_token_id]
    )
    writer.add_add_eos_token(False)
    if template := tokenizer.chat_template:
        writer.add_chat_template(template["default"] if isinstance(template, dict) else template)
