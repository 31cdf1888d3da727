"""The local inference engine: continuous batching with a shared-prefix KV cache, for any model that Preftune loads.

Each prompt is prefilled once for all its N responses. Each decoding step then runs one packed row with one token per
unfinished response. Finished responses leave at once, and waiting prompts start as soon as the cache has room.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, groupby
from typing import Any

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence
from transformers import GenerationConfig, LogitsProcessor, StoppingCriteria

from preftune.data.packing.batch import move_to_device, shared_prefix_length
from preftune.data.packing.images import BatchImages, get_prompt_images
from preftune.data.packing.tokenized_record import shareable_prefix
from preftune.errors import UserError
from preftune.language import t
from preftune.models.policy import LanguageModel
from preftune.models.positions import use_rope_for_length
from preftune.models.vision import verify_image_packing
from preftune.sampling.cache_budget import DEFAULT_CACHE_BYTES, CacheCosts, CacheShape
from preftune.sampling.cache_budget import choose_cache_bytes as choose_cache_bytes
from preftune.sampling.custom_logits import CustomLogitsProcessor, load_logits_processor
from preftune.sampling.generate_cache import can_generate_with_cache
from preftune.sampling.inference_weights import InferenceHead, is_worth_packing, precast_linear_weights
from preftune.sampling.kv_cache import DecodePlan, KVCache, PrefillPlan, move_to_front
from preftune.sampling.samples import PromptIds, ResponseRequest, RunningSequence, Sample, resolve_response_indices
from preftune.sampling.sampling import SamplingParams, find_stop_string, make_seeded_uniforms, sample_tokens
from preftune.utils.device import float64_device

MAX_PREFILL_TOKENS = 2048
"""Maximum number of prompt tokens per prefill forward pass."""


@dataclass
class LocalEngine:
    """Samples responses from `model`. `turn_ends` are the end-of-turn token ids; stop strings need `decode`."""

    model: LanguageModel
    turn_ends: frozenset[int]
    decode: Callable[[Sequence[int]], str] | None = None
    cache_bytes: int = DEFAULT_CACHE_BYTES
    on_token: Callable[[int, int, int], None] | None = None
    """Called for each new token with the index of its prompt, the number of its response, and its id."""
    merge_adapter: bool = False
    """Whether a LoRA adapter is merged into a copy of the weights even where that is inexact, as in bf16."""
    stop: tuple[str, ...] = field(default=(), init=False)
    _change: CustomLogitsProcessor | None = field(default=None, init=False)
    _ends: frozenset[int] = field(default=frozenset(), init=False)
    """`turn_ends`, plus the image tokens if prompts have images: a model cannot read one without its image."""

    @torch.no_grad()
    def generate(
        self,
        prompts: PromptIds,
        n: ResponseRequest,
        sampling: SamplingParams,
        seed: int = 0,
        *,
        should_stop: Callable[[], bool] = lambda: False,
    ) -> Iterator[Sample]:
        """Yield `n` responses per prompt in order of completion. To resume, pass the missing response indices as `n`.

        A response depends only on its seed, prompt and index. `should_stop` is called at every step; if it returns
        True, unfinished responses are dropped. Raises UserError for a prompt that is empty or fills the context window.
        """
        requested = resolve_response_indices(prompts, n)
        self.validate_prompts(prompts, requested)
        self.prepare(prompts, sampling)
        # Sequences that may exceed `limit` use other RoPE frequencies, so they are generated separately.
        limit = self.model.backbone.same_rope_up_to or 0
        is_long = [0 < limit < len(prompt) + self.get_token_budget(prompt, sampling) for prompt in prompts]
        for long_pass in sorted(set(is_long)):
            part = [numbers if long == long_pass else [] for numbers, long in zip(requested, is_long, strict=True)]
            length = limit + 1 if long_pass else limit
            with use_rope_for_length(self.model.hf, max(1, length)):
                yield from self._generate_with_fixed_rope(prompts, part, sampling, seed, should_stop)

    def prepare(self, prompts: PromptIds, sampling: SamplingParams) -> None:
        """Set the stop conditions and the logits processor for responses to these prompts."""
        prompt_images = [images for images in map(get_prompt_images, prompts) if images is not None]
        verify_image_packing(self.model.backbone, prompt_images)
        image_tokens = prompt_images[0].reader.token_ids if prompt_images else ()
        self._ends = self.turn_ends | {int(token) for token in image_tokens}
        if sampling.stop and self.decode is None:
            raise ValueError("stop texts need a `decode`")
        self.stop = sampling.stop
        self._change = load_logits_processor(sampling)

    def _generate_with_fixed_rope(
        self,
        prompts: Sequence[Sequence[int]],
        requested: list[list[int]],
        sampling: SamplingParams,
        seed: int,
        should_stop: Callable[[], bool],
    ) -> Iterator[Sample]:
        """Yield the requested responses to prompts that all use the same RoPE frequencies."""
        needed = [i for i in range(len(prompts)) if requested[i]]
        waiting = deque(sorted(needed, key=lambda i: (-len(prompts[i]), i)))
        if not self.model.backbone.packed:
            yield from generate_with_transformers(self, prompts, requested, waiting, sampling, seed, should_stop)
            return
        self.model.eval()
        backbone = self.model.backbone
        pack_fp32 = is_worth_packing(self.model, sum(map(len, requested)), sampling.max_new_tokens)
        weights = precast_linear_weights(
            backbone.decoder, backbone.compute, pack_fp32=pack_fp32, merge_adapter=self.merge_adapter
        )
        with weights, backbone.precision():
            head = InferenceHead(self.model, pack_fp32=pack_fp32)
            yield from _BatchScheduler(self, head, prompts, requested, waiting, sampling, seed).samples(should_stop)

    @property
    def window(self) -> int | None:
        """The model's context window in tokens (prompt plus response); None if its config has none."""
        return getattr(self.model.hf.config.get_text_config(), "max_position_embeddings", None)

    def validate_prompts(self, prompts: Sequence[Sequence[int]], requested: Sequence[Sequence[int]]) -> None:
        """Raise UserError if a prompt with requested responses is empty or fills the context window."""
        for i, prompt in enumerate(prompts):
            if requested[i] and not len(prompt):
                raise UserError("the prompt is empty", where=t("prompt {number}", i + 1))
            if requested[i] and self.window is not None and len(prompt) >= self.window:
                raise UserError(
                    t(
                        "the prompt has {n} tokens, and the model can read {window} together with the response",
                        len(prompt),
                        self.window,
                    ),
                    where=t("prompt {number}", i + 1),
                    fix="Shorten it.",
                )

    def get_token_budget(self, prompt: Sequence[int], sampling: SamplingParams) -> int:
        """Return the maximum response length: `max_new_tokens`, capped by the rest of the context window."""
        if self.window is None:
            return sampling.max_new_tokens
        return min(sampling.max_new_tokens, self.window - len(prompt))

    def bind_logits_processor(self, rows: Sequence[RunningSequence]) -> Callable[[Tensor], Tensor] | None:
        """Return the custom logits processor bound to these responses, or None if there is none."""
        if self._change is None:
            return None
        return partial(self._change, [tuple(row.ids) for row in rows])

    def append_tokens(self, rows: Sequence[RunningSequence], tokens: Tensor, logp: Tensor, drawn: Tensor) -> list[int]:
        """Append one token to each response ([B] tensors), mark finished ones, and return the indices of the rest."""
        unfinished = []
        # One copy, so that a step waits for the GPU once. Float32 holds token ids exactly.
        results = torch.stack([tokens.float(), logp.float(), drawn.float()], 1).tolist()
        for index, (row, (token_id, model_logp, sampling_logp)) in enumerate(zip(rows, results, strict=True)):
            token = int(token_id)
            row.ids.append(token)
            row.logp.append(model_logp)
            row.drawn.append(sampling_logp)
            if self.on_token is not None:
                self.on_token(row.prompt, row.number, token)
            if token in self._ends:
                row.finish = "stop"
                continue
            text_end = self._find_stop_string(row.ids)
            if text_end is not None:
                row.finish = "stop"
                row.text_end = text_end
            elif len(row.ids) == len(row.uniform):
                row.finish = "length"
            else:
                unfinished.append(index)
        return unfinished

    def _find_stop_string(self, ids: Sequence[int]) -> int | None:
        """Return the index of the first stop string in the decoded response, or None."""
        if not self.stop:
            return None
        assert self.decode is not None
        return find_stop_string(self.decode(ids), self.stop)


class _BatchScheduler:
    """The state of one `generate` call: a row for each unfinished response, and their KV cache.

    The indices that schedule the rows stay on the CPU, because reading them from a GPU would wait for it.
    """

    def __init__(
        self,
        engine: LocalEngine,
        head: InferenceHead,
        prompts: Sequence[Sequence[int]],
        requested: list[list[int]],
        waiting: deque[int],
        sampling: SamplingParams,
        seed: int,
    ) -> None:
        self.engine = engine
        self.prompts = prompts
        self.requested = requested
        self.waiting = waiting
        self.sampling = sampling
        self.seed = seed
        self.device = engine.model.backbone.device
        self.costs = CacheCosts.of(engine.model)
        self.allocated = CacheShape()  # the most that the cache has grown to, or may grow to with its current rows
        self.cache = KVCache(engine.model.hf.config.get_text_config().num_hidden_layers)
        self.head = head
        self.rows: list[RunningSequence] = []
        self.slot_prompts: list[int] = []  # index of the prompt in each cache slot
        self.position_offsets: dict[int, int] = {}  # by prompt with images: its next position minus its length
        self.row_slots = torch.zeros(0, dtype=torch.long)  # [B] cache slot of each row's prompt
        self.cached_lengths = torch.zeros(0, dtype=torch.long)  # [B] response tokens of each row in the cache
        self.states = torch.zeros(0)  # [S, D] hidden states for the next token; new responses share their prompt's
        self.state_index = torch.zeros(0, dtype=torch.long)  # [B] each row's index into `states`
        self.seen: Tensor | None = None  # [B, V] tokens that the repetition penalty applies to

    def samples(self, should_stop: Callable[[], bool]) -> Iterator[Sample]:
        """Yield responses until none is unfinished and no prompt is waiting."""
        while self.waiting or self.rows:
            if should_stop():
                return
            self._admit()
            yield from self._sample_next_tokens()
            if self.rows:
                self._forward()

    def _add_to_shape(self, shape: CacheShape, prompt: int, responses: int) -> CacheShape:
        ids = self.prompts[prompt]
        return shape.add_prompt(len(ids), responses, self.engine.get_token_budget(ids, self.sampling))

    def _fits(self, shape: CacheShape) -> bool:
        return self.costs.count_bytes(shape) <= self.engine.cache_bytes

    def _admit(self) -> None:
        """Prefill as many waiting prompts as fit in the cache. A prompt that needs more than all of it runs alone."""
        if not self.waiting:
            return
        shape = CacheShape()
        for prompt, unfinished in Counter(row.prompt for row in self.rows).items():
            shape = self._add_to_shape(shape, prompt, unfinished)
        admitted: list[int] = []
        while self.waiting:
            larger = self._add_to_shape(shape, self.waiting[0], len(self.requested[self.waiting[0]]))
            if shape.prompts and not self._fits(larger):
                break
            shape = larger
            admitted.append(self.waiting.popleft())
        if not admitted:
            return
        self.allocated = self.allocated.cover(shape)
        if not self._fits(self.allocated):  # the room of earlier, longer prompts is needed for more rows
            self.cache.shrink(*shape)
            self.allocated = shape
        while admitted:
            batch = [admitted.pop(0)]
            while admitted and sum(len(self.prompts[i]) for i in [*batch, admitted[0]]) <= MAX_PREFILL_TOKENS:
                batch.append(admitted.pop(0))
            self._prefill(batch)

    def _prefill(self, batch: list[int]) -> None:
        """Run the prompts with these indices through the model, and add a row for each of their responses."""
        prompts = [self.prompts[i] for i in batch]
        lengths = tuple(map(len, prompts))
        images = [get_prompt_images(prompt) for prompt in prompts]
        shared = shared_prefix_length([shareable_prefix(*pair) for pair in zip(prompts, images, strict=True)])
        counts = [len(self.requested[i]) for i in batch]
        plan = PrefillPlan(self.cache, lengths, len(self.slot_prompts), shared)
        ids = plan.layout.gathered(torch.tensor([*chain.from_iterable(prompts)]))
        batch_images = BatchImages.of(images)
        if batch_images is None:
            prompt_positions = [torch.arange(length) for length in lengths]
        else:
            batch_images = batch_images.to(self.device)
            prompt_positions = self._positions_with_images(batch, batch_images)
        positions = plan.layout.gathered(torch.cat(prompt_positions, -1), -1)
        ends = shared + torch.tensor(plan.layout.own).cumsum(0) - 1
        states = self._run_decoder(self._to_device(ids), self._to_device(positions), plan, batch_images)

        row_prompts = torch.arange(len(batch)).repeat_interleave(torch.tensor(counts))
        self.state_index = _extend(self.state_index, len(self.states) + row_prompts)
        self.states = _extend(self.states, states[self._to_device(ends)])
        self.row_slots = _extend(self.row_slots, len(self.slot_prompts) + row_prompts)
        self.cached_lengths = _extend(self.cached_lengths, torch.zeros_like(row_prompts))
        if self.engine.model.backbone.is_hybrid:
            self.cache.recurrent.extend(plan.segments.final_states, self._to_device(row_prompts))
        self.slot_prompts += batch
        for i, prompt in zip(batch, prompts, strict=True):
            budget = self.engine.get_token_budget(prompt, self.sampling)
            self.rows += [
                RunningSequence(i, number, make_seeded_uniforms(self.seed, prompt, number, budget))
                for number in self.requested[i]
            ]
        if self.sampling.repetition_penalty != 1:
            seen = torch.zeros((len(batch), self.head.vocab_size), dtype=torch.bool)
            for row, prompt in enumerate(prompts):
                seen[row, torch.tensor(prompt)] = True
            seen = self._to_device(seen[row_prompts])
            self.seen = seen if self.seen is None else torch.cat([self.seen, seen])

    def _to_device(self, values: Tensor) -> Tensor:
        return move_to_device(values, self.device)

    def _positions_with_images(self, batch: list[int], images: BatchImages) -> list[Tensor]:
        """Return each prompt's [.., length] position ids. An image may span fewer positions than it has tokens."""
        rows = [torch.tensor(self.prompts[i], device=self.device) for i in batch]
        ids = pad_sequence(rows, batch_first=True)
        mask = pad_sequence([torch.ones_like(row) for row in rows], batch_first=True)
        padded = self.engine.model.backbone.image_positions(ids, mask, images, [1] * len(batch))
        positions = [padded[..., row, : len(self.prompts[i])] for row, i in enumerate(batch)]
        for i, position_ids in zip(batch, positions, strict=True):
            self.position_offsets[i] = int(position_ids.max()) + 1 - position_ids.shape[-1]
        return positions

    def _run_decoder(
        self, ids: Tensor, positions: Tensor, plan: PrefillPlan | DecodePlan, images: BatchImages | None = None
    ) -> Tensor:
        """Return the [T, D] hidden states of a packed row after the final norm. `images` belong to its prompts."""
        backbone = self.engine.model.backbone
        image_inputs = {}
        if images is not None:
            image_inputs = backbone.seen(ids[None], images, [1] * len(images.records))
        options = {"position_ids": positions.unsqueeze(-2), "use_cache": False, "packed_plan": plan, **image_inputs}
        states: Tensor = backbone.decoder(input_ids=ids[None], **options).last_hidden_state[0]
        return states

    def _logits(self) -> Tensor:
        """Return the [B, V] logits of every row's next token."""
        logits = self.head(self.states)
        if len(logits) < len(self.rows):
            return logits[self._to_device(self.state_index)]
        return logits

    def _sample_next_tokens(self) -> list[Sample]:
        """Sample the next token of every row, then remove and return the finished responses."""
        uniform = get_next_uniforms(self.rows, self.device)
        processor = self.engine.bind_logits_processor(self.rows)
        tokens, logp, sampling_logp = sample_tokens(self._logits(), uniform, self.sampling, self.seen, processor)
        if self.seen is not None:
            self.seen.scatter_(1, tokens.unsqueeze(1), True)
        self.tokens = tokens
        self.states = self.states[:0]
        self.state_index = self.state_index[:0]
        unfinished = self.engine.append_tokens(self.rows, tokens, logp, sampling_logp)
        finished = [row.sample() for row in self.rows if row.finish is not None]
        if finished:
            self._compact(unfinished)
        return finished

    def _compact(self, unfinished: list[int]) -> None:
        """Evict all other rows from the cache, along with prompts that have no unfinished response."""
        order = move_to_front(self.cache.responses, unfinished, self.device)
        index = torch.tensor(order, dtype=torch.long)
        self.rows = [self.rows[i] for i in order]
        self.row_slots = self.row_slots[index]
        self.cached_lengths = self.cached_lengths[index]
        device_index = self._to_device(index)
        self.tokens = self.tokens[device_index]
        self.cache.recurrent.keep(device_index)
        if self.seen is not None:
            self.seen = self.seen[device_index]
        used_slots = sorted(set(self.row_slots.tolist()))
        if len(used_slots) < len(self.slot_prompts):
            order = move_to_front(self.cache.prompts, used_slots, self.device)
            new_slots = torch.zeros(len(self.slot_prompts), dtype=torch.long)
            new_slots[order] = torch.arange(len(order))
            self.slot_prompts = [self.slot_prompts[slot] for slot in order]
            self.row_slots = new_slots[self.row_slots]

    def _forward(self) -> None:
        """Run one decoding step on the tokens that were just sampled."""
        prompt_lengths = torch.tensor([len(self.prompts[i]) for i in self.slot_prompts])
        plan = DecodePlan(self.cache, self.row_slots, self.cached_lengths, prompt_lengths, self.device)
        positions = plan.position
        if self.position_offsets:
            offsets = torch.tensor([self.position_offsets.get(i, 0) for i in self.slot_prompts])
            positions = positions + self._to_device(offsets[self.row_slots])
        self.states = self._run_decoder(self.tokens, positions, plan)
        self.state_index = torch.arange(len(self.states))
        self.cached_lengths = self.cached_lengths + 1


def _extend(old: Tensor, new: Tensor) -> Tensor:
    """Concatenate along the first dimension. An empty `old` may have any shape."""
    if not len(old):
        return new
    return torch.cat([old.to(new), new])


def get_next_uniforms(rows: Sequence[RunningSequence], device: torch.device) -> Tensor:
    """Return the [B] float64 uniform numbers for the rows' next tokens."""
    uniforms = torch.tensor([row.uniform[len(row.ids)] for row in rows], dtype=torch.float64)
    return move_to_device(uniforms, float64_device(device))


# --- fallback for models that do not support packed rows ---

FALLBACK_BATCH_SIZE = 32
"""Maximum number of responses per batch."""


def generate_with_transformers(
    engine: LocalEngine,
    prompts: Sequence[Sequence[int]],
    asked: Sequence[Sequence[int]],
    order: Sequence[int],
    sampling: SamplingParams,
    seed: int,
    should_stop: Callable[[], bool],
) -> Iterator[Sample]:
    """Yield the samples of `Engine.generate` with transformers' `generate`: slower, but right for any architecture.

    All prompts in a batch have the same length, because left padding would change the state of recurrent layers.
    """

    def prompt_length(index: int) -> int:
        return len(prompts[index])

    for _, same_length in groupby(sorted(order, key=prompt_length, reverse=True), prompt_length):
        rows: list[RunningSequence] = []
        for i in same_length:
            budget = engine.get_token_budget(prompts[i], sampling)
            rows += [
                RunningSequence(i, number, make_seeded_uniforms(seed, prompts[i], number, budget))
                for number in asked[i]
            ]
        for start in range(0, len(rows), FALLBACK_BATCH_SIZE):
            batch = rows[start : start + FALLBACK_BATCH_SIZE]
            _generate_batch(engine, prompts, batch, sampling, should_stop)
            yield from (row.sample() for row in batch if row.finish is not None)
            if should_stop():
                return


def _generate_batch(
    engine: LocalEngine,
    prompts: Sequence[Sequence[int]],
    rows: list[RunningSequence],
    sampling: SamplingParams,
    should_stop: Callable[[], bool],
) -> None:
    backbone = engine.model.backbone
    model = backbone.hf
    ids = torch.tensor([prompts[row.prompt] for row in rows], device=backbone.device)
    rows_per_prompt = Counter(row.prompt for row in rows)
    images = BatchImages.of([get_prompt_images(prompts[i]) for i in rows_per_prompt])
    image_inputs = {}
    if images is not None:
        image_inputs = backbone.seen(ids, images.to(backbone.device), [*rows_per_prompt.values()])
    saved_config = model.generation_config
    model.generation_config = GenerationConfig()  # the model's defaults could change what is sampled
    try:
        with backbone.unpacked(), backbone.precision():
            use_cache = can_generate_with_cache(backbone)
            model.generate(
                ids,
                **image_inputs,
                attention_mask=torch.ones_like(ids),
                generation_config=GenerationConfig(
                    max_new_tokens=len(rows[0].uniform), do_sample=False, pad_token_id=0, use_cache=use_cache
                ),
                logits_processor=[_SamplingProcessor(engine, rows, sampling)],
                stopping_criteria=[_AllFinished(rows, should_stop)],
            )
    finally:
        model.generation_config = saved_config


class _SamplingProcessor(LogitsProcessor):
    """Samples each row's next token and masks all other tokens, so that greedy `generate` picks it."""

    def __init__(self, engine: LocalEngine, rows: list[RunningSequence], sampling: SamplingParams) -> None:
        self.engine = engine
        self.rows = rows
        self.sampling = sampling

    def __call__(self, input_ids: Tensor, scores: Tensor) -> Tensor:
        """Map [B, V] logits to [B, V] scores: 0 for the sampled token and minus infinity for the others."""
        live = [index for index, row in enumerate(self.rows) if row.finish is None]
        chosen = input_ids.new_zeros(len(self.rows))
        if live:
            rows = [self.rows[index] for index in live]
            uniform = get_next_uniforms(rows, scores.device)
            seen = None
            if self.sampling.repetition_penalty != 1:
                seen = torch.zeros_like(scores[live], dtype=torch.bool).scatter_(1, input_ids[live], True)
            processor = self.engine.bind_logits_processor(rows)
            tokens, logp, sampling_logp = sample_tokens(scores[live].float(), uniform, self.sampling, seen, processor)
            chosen[live] = tokens
            self.engine.append_tokens(rows, tokens, logp, sampling_logp)
        return torch.full_like(scores, -torch.inf).scatter_(1, chosen.unsqueeze(1), 0.0)


class _AllFinished(StoppingCriteria):
    """Stops `generate` when every response has finished, or when `should_stop` returns True."""

    def __init__(self, rows: list[RunningSequence], should_stop: Callable[[], bool]) -> None:
        self.rows = rows
        self.should_stop = should_stop

    def __call__(self, input_ids: Tensor, scores: Tensor, **kwargs: Any) -> Tensor:
        """Return a [B] mask of the finished rows."""
        stop = self.should_stop()
        return torch.tensor([stop or row.finish is not None for row in self.rows], device=input_ids.device)
