"""Which tokens' embedding and output rows a LoRA run trains (`lora.trainable_tokens`)."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

from preftune.config.run import LoraConfig
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.packing.content_tokens import is_structural
from preftune.data.packing.store import collect_token_ids
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.errors import UserError
from preftune.language import t
from preftune.models.policy import LanguageModel
from preftune.models.token_rows import find_untrained_tokens, supports_token_rows

SETTING = "lora.trainable_tokens"
_MAX_NAMED_TOKENS = 8


def find_named_token_ids(lora: LoraConfig, tokenizer: ChatTokenizer) -> set[int]:
    """Return the ids of the tokens that the setting lists. Raises UserError for one that the model does not have."""
    if lora.trainable_tokens == "auto":
        return set()
    vocabulary = tokenizer.tokenizer.get_vocab()
    size = tokenizer.embeddings or len(vocabulary)
    token_ids = set()
    for token in lora.trainable_tokens:
        token_id = vocabulary.get(token) if isinstance(token, str) else token
        if token_id is None or not 0 <= token_id < size:
            fix = "Add it to the tokenizer, and save the model after `model.resize_token_embeddings(len(tokenizer))`."
            raise UserError(t("{token!r} is no token of this model", token), where=SETTING, fix=fix)
        token_ids.add(token_id)
    return token_ids


def set_up_token_rows(
    policy: LanguageModel, lora: LoraConfig, tokenizer: ChatTokenizer, records: Sequence[TokenizedRecord]
) -> None:
    """Make the chosen rows trainable, and note on the adapter which tokens the policy still cannot learn to write."""
    adapter = policy.backbone.adapter
    assert adapter is not None
    head = policy.hf.get_output_embeddings()
    added = {*tokenizer.tokenizer.added_tokens_decoder, tokenizer.turn_end}
    in_prompts, in_responses = collect_token_ids(records)
    written = added & in_responses
    has_head_adapter = hasattr(head, "base_layer")
    untrained = set() if has_head_adapter else find_untrained_tokens(head.weight, written)
    chosen = find_named_token_ids(lora, tokenizer)
    is_automatic = lora.trainable_tokens == "auto"
    if is_automatic:
        in_data = written | (added & in_prompts)
        chosen = untrained | {token_id for token_id in in_data if _is_user_token(tokenizer, token_id)}
        if chosen:  # untrained tokens of prompts alone are not worth an adapter that vLLM cannot load
            chosen |= find_untrained_tokens(policy.hf.get_input_embeddings().weight, in_data)
    if chosen and supports_token_rows(policy.hf, sorted(chosen)):
        adapter.train_token_rows(sorted(chosen))
        text = (
            "LoRA also trains the embedding and output rows of {tokens}. vLLM cannot load such an adapter: "
            "serve the merged model."
        )
        policy.backbone.notices.append(t(text, _name_tokens(tokenizer, chosen)))
    elif chosen and not is_automatic:
        what = "single rows of this model's embeddings and head cannot be trained"
        raise UserError(what, where=SETTING, fix="Leave it out, or take these layers out of lora.targets.")
    adapter.unlearnable_tokens = sorted(untrained - set(adapter.token_ids))
    if adapter.unlearnable_tokens:
        policy.backbone.notices.append(describe_unlearnable_tokens(tokenizer, adapter.unlearnable_tokens, lora))


def describe_unlearnable_tokens(tokenizer: ChatTokenizer, token_ids: Collection[int], lora: LoraConfig) -> str:
    """Return the warning that the policy cannot learn to write these tokens, with the fix."""
    text = "The model cannot learn to write {tokens}: LoRA leaves their untrained output rows frozen. {fix}"
    if tokenizer.turn_end in token_ids:
        text = "The model cannot learn to stop: LoRA leaves the untrained output rows of {tokens} frozen. {fix}"
    fix = "Set lora.trainable_tokens=auto."
    if lora.trainable_tokens == "auto":
        fix = "Add the output head to lora.targets, or train all weights."
    return t(text, _name_tokens(tokenizer, token_ids), t(fix))


def _is_user_token(chat: ChatTokenizer, token_id: int) -> bool:
    """Return whether an added token is a word of the user's own, as far as the tokenizer shows.

    Publishers add tokens too: those of the chat template, white space, and pieces of the original vocabulary.
    """
    tokenizer: Any = chat.tokenizer
    token = tokenizer.convert_ids_to_tokens(token_id)
    if token in chat.content_tokens:
        return True
    if token_id in chat.special or token_id < tokenizer.vocab_size or token.isspace():
        return False
    return token not in chat.template_tokens and not is_structural(tokenizer, token)


def _name_tokens(tokenizer: ChatTokenizer, token_ids: Collection[int]) -> str:
    names = tokenizer.tokenizer.convert_ids_to_tokens(sorted(token_ids)[:_MAX_NAMED_TOKENS])
    text = ", ".join(map(str, names))
    return text + t(" (and {n} more)", len(token_ids) - len(names)) if len(token_ids) > len(names) else text
