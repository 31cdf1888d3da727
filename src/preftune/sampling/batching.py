"""Continuous batching for serving: requests join and leave at any step, each with its own sampling parameters.

A step is one forward pass over a packed row, with one token of every decoding request and a bounded number of prompt
tokens (chunked prefill). A long prompt therefore slows the others but never blocks
them. Up to rounding, a response is the one that `LocalEngine.generate` samples for the same seed.
"""

from __future__ import annotations

import inspect
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, NamedTuple

import torch
from torch import Tensor

from preftune.data.packing.images import BatchImages, get_prompt_images
from preftune.models.attention import AttentionPlan
from preftune.models.policy import LanguageModel
from preftune.models.positions import use_rope_for_length
from preftune.sampling.cache_budget import DEFAULT_CACHE_BYTES, choose_cache_bytes, count_cache_tokens
from preftune.sampling.engine import LocalEngine, get_next_uniforms
from preftune.sampling.inference_weights import InferenceHead, precast_linear_weights
from preftune.sampling.samples import RunningSequence, Sample
from preftune.sampling.sampling import SamplingParams, make_seeded_uniforms, sample_tokens
from preftune.sampling.sequence_cache import ConcatenatedPlan, SequenceCache
from preftune.utils.device import is_gpu

MAX_BATCH_SIZE = 32
"""Maximum number of requests in progress. Others wait in order of arrival."""
CPU_PREFILL_TOKENS = 128
GPU_PREFILL_TOKENS = 512
"""Prompt tokens per step. Fewer keep running answers fluent; more read a prompt faster."""


@dataclass(eq=False)
class BatchedRequest:
    """One response to generate. `engine` is this request's own: it has its stop tokens and receives its tokens."""

    engine: LocalEngine
    prompt: Sequence[int]
    sampling: SamplingParams
    seed: int = 0
    number: int = 0
    cancelled: threading.Event = field(default_factory=threading.Event)
    """May be set from any thread."""
    cached: int = field(default=0, init=False)
    """Number of tokens in the KV cache."""
    position_offset: int = field(default=0, init=False)
    """Position minus index of the tokens after the prompt. An image may span fewer positions than it has tokens."""
    past: Any = field(default=None, init=False, repr=False)
    """The transformers cache of a request to a hybrid model."""

    @cached_property
    def row(self) -> RunningSequence:
        """The response so far."""
        budget = self.engine.get_token_budget(self.prompt, self.sampling)
        return RunningSequence(0, self.number, make_seeded_uniforms(self.seed, self.prompt, self.number, budget))

    @property
    def length(self) -> int:
        """Number of prompt and response tokens so far."""
        return len(self.prompt) + len(self.row.ids)

    @property
    def is_decoding(self) -> bool:
        """Whether all tokens but the one sampled last are cached."""
        return bool(self.row.ids) and self.cached == self.length - 1

    def next_ids(self, count: int) -> list[int]:
        """Return the first `count` tokens that are not cached."""
        from_prompt = self.prompt[self.cached : self.cached + count]
        start = max(0, self.cached - len(self.prompt))
        return [*from_prompt, *self.row.ids[start : start + count - len(from_prompt)]]


class _Part(NamedTuple):
    """A part of a step's packed row: this many tokens of each request."""

    requests: list[BatchedRequest]
    tokens: int
    plan: AttentionPlan


class ContinuousBatcher:
    """Generates the responses of one model to requests that arrive at any time. Call `step` while it `is_busy`."""

    def __init__(
        self,
        model: LanguageModel,
        *,
        max_batch_size: int = MAX_BATCH_SIZE,
        prefill_tokens: int | None = None,
        cache_bytes: int | None = None,
    ) -> None:
        self.model = model
        self.max_batch_size = max_batch_size
        self.device = model.backbone.device
        self.prefill_tokens = prefill_tokens or (GPU_PREFILL_TOKENS if is_gpu(self.device) else CPU_PREFILL_TOKENS)
        self._cache_bytes = cache_bytes or choose_cache_bytes(DEFAULT_CACHE_BYTES / 1e9, self.device)
        self.waiting: deque[BatchedRequest] = deque()
        self.running: list[BatchedRequest] = []  # oldest first
        self._contexts = ExitStack()
        self._head: InferenceHead | None = None

    @cached_property
    def _cache(self) -> SequenceCache:
        return SequenceCache(self.model.hf.config.get_text_config().num_hidden_layers, self.device)

    @cached_property
    def _capacity(self) -> int:
        return count_cache_tokens(self.model, self._cache_bytes)

    @cached_property
    def _takes_turns(self) -> bool:
        """Whether requests are interleaved instead of batched, because a packed row cannot hold recurrent states."""
        return self.model.backbone.is_hybrid and {self._cache_name, "position_ids"} <= self._decoder_parameters

    @cached_property
    def _decoder_parameters(self) -> set[str]:
        return set(inspect.signature(self.model.backbone.decoder.forward).parameters)

    @property
    def _cache_name(self) -> str:
        """The name of the decoder's cache argument and output, which depends on the version of transformers."""
        return "cache" if "cache" in self._decoder_parameters else "past_key_values"

    @property
    def is_busy(self) -> bool:
        """Whether any request is running or waiting."""
        return bool(self.running or self.waiting)

    def submit(self, request: BatchedRequest) -> None:
        """Queue a request. Raises UserError for a prompt that is empty or fills the context window."""
        request.engine.validate_prompts([request.prompt], [[request.number]])
        self.waiting.append(request)

    @torch.no_grad()
    def step(self) -> list[tuple[BatchedRequest, Sample | None]]:
        """Advance the requests, and return those that ended, each with its sample (None if it was cancelled)."""
        ended: list[tuple[BatchedRequest, Sample | None]] = [(request, None) for request in self._drop_cancelled()]
        if not self.running and self.waiting and self._must_run_alone(self.waiting[0]):
            request = self.waiting.popleft()
            return [*ended, (request, self._generate_alone(request))]
        if self.is_busy:
            self._preempt()
            self._admit()
        if not self.running:
            return ended
        head = self._prepare_model()
        with self.model.backbone.precision():
            ready, states = self._forward_in_turns() if self._takes_turns else self._forward()
            if ready:
                self._sample_next_tokens(ready, head(states))
        for request in ready:
            if request.row.finish is not None:
                self._evict(request)
                ended.append((request, request.row.sample()))
        return ended

    def close(self) -> None:
        """Undo the changes that batching made to the model."""
        self._contexts.close()
        self._head = None

    # --- scheduling ---

    def _drop_cancelled(self) -> list[BatchedRequest]:
        cancelled = [request for request in (*self.running, *self.waiting) if request.cancelled.is_set()]
        for request in cancelled:
            if request in self.running:
                self._evict(request)
            else:
                self.waiting.remove(request)
        return cancelled

    def _evict(self, request: BatchedRequest) -> None:
        self.running.remove(request)
        self._cache.remove(request)
        request.cached = 0
        request.past = None

    def _must_run_alone(self, request: BatchedRequest) -> bool:
        """Return whether a request cannot share a packed row, or may change how the model is run."""
        backbone = self.model.backbone
        if not (backbone.decodes_packed or self._takes_turns) or request.sampling.logits is not None:
            return True
        if get_prompt_images(request.prompt) is not None and (self._takes_turns or not backbone.proven):
            return True
        return 0 < (backbone.same_rope_up_to or 0) < len(request.prompt) + len(request.row.uniform)

    def _count_tokens(self) -> int:
        return sum(request.length for request in self.running)

    def _preempt(self) -> None:
        """While the cache is over its size, put the newest request back. It is prefilled again when it returns."""
        while len(self.running) > 1 and self._count_tokens() > self._capacity:
            request = self.running[-1]
            self._evict(request)
            self.waiting.appendleft(request)

    def _admit(self) -> None:
        while self.waiting and len(self.running) < self.max_batch_size:
            request = self.waiting[0]
            if self._must_run_alone(request):
                return
            # Leave room to grow, so that a request is not preempted right after its prefill.
            if self.running and self._count_tokens() + request.length > 0.9 * self._capacity:
                return
            request.engine.prepare([request.prompt], request.sampling)
            self.running.append(self.waiting.popleft())

    def _choose_chunks(self) -> dict[BatchedRequest, int]:
        """Share this step's prompt tokens: shortest prompt first, but some for the oldest, so that it cannot starve."""
        missing = {request: request.length - request.cached for request in self.running if not request.is_decoding}
        if not missing:
            return {}
        oldest = next(iter(missing))
        chunks = {oldest: min(missing[oldest], self.prefill_tokens // 4)}
        budget = self.prefill_tokens - chunks[oldest]
        for request in sorted(missing, key=missing.__getitem__):
            count = min(missing[request] - chunks.get(request, 0), budget)
            chunks[request] = chunks.get(request, 0) + count
            budget -= count
        return {request: count for request, count in chunks.items() if count}

    # --- running the model ---

    def _generate_alone(self, request: BatchedRequest) -> Sample | None:
        self.close()
        samples = request.engine.generate(
            [request.prompt], [[request.number]], request.sampling, request.seed, should_stop=request.cancelled.is_set
        )
        return next(iter([*samples]), None)

    def _prepare_model(self) -> InferenceHead:
        if self._head is None:
            backbone = self.model.backbone
            self.model.eval()
            self._contexts.enter_context(use_rope_for_length(self.model.hf, backbone.same_rope_up_to or 1))
            self._contexts.enter_context(precast_linear_weights(backbone.decoder, backbone.compute))
            if self._takes_turns:
                self._contexts.enter_context(backbone.unpacked())
            self._head = InferenceHead(self.model)
        return self._head

    def _forward(self) -> tuple[list[BatchedRequest], Tensor]:
        """Run one packed row. Return the requests that are ready for their next token, and their [B, D] states."""
        with_images = next(filter(_starts_with_images, self.running), None)
        if with_images is not None:
            return self._prefill_with_images(with_images)
        decoding = {request: request.cached for request in self.running if request.is_decoding}
        parts = [_Part(members, 1, plan) for members, plan in self._cache.plan_decode(decoding)]
        for request, count in self._choose_chunks().items():
            parts.append(_Part([request], count, self._cache.plan_prefill(request, request.cached, request.length)))

        ids: list[int] = []
        positions: list[int] = []
        last_indices = {}
        for part in parts:
            for request in part.requests:
                start = request.cached + request.position_offset
                ids += request.next_ids(part.tokens)
                positions += range(start, start + part.tokens)
                request.cached += part.tokens
                if request.cached == request.length:
                    last_indices[request] = len(ids) - 1
        plan = ConcatenatedPlan([len(part.requests) * part.tokens for part in parts], [part.plan for part in parts])
        states = self._run_decoder(self._to_tensor(ids)[None], self._to_tensor(positions)[None], plan)
        return [*last_indices], states[self._to_tensor([*last_indices.values()])]

    def _forward_in_turns(self) -> tuple[list[BatchedRequest], Tensor]:
        """Like `_forward`, with one call for each decoding request, and for the whole of the oldest new prompt."""
        ready = [request for request in self.running if request.is_decoding]
        ready += [request for request in self.running if not request.is_decoding][:1]
        states = []
        for request in ready:
            output = self.model.backbone.decoder(
                input_ids=self._to_tensor(request.next_ids(request.length))[None],
                position_ids=self._to_tensor(range(request.cached, request.length))[None],
                use_cache=True,
                **{self._cache_name: request.past},
            )
            request.past = output.get(self._cache_name)
            request.cached = 0 if request.past is None else request.length
            states.append(output.last_hidden_state[0, -1])
        return ready, torch.stack(states)

    def _prefill_with_images(self, request: BatchedRequest) -> tuple[list[BatchedRequest], Tensor]:
        """Prefill a prompt in one piece, because the model needs all tokens of its images at once."""
        backbone = self.model.backbone
        images = BatchImages.of([get_prompt_images(request.prompt)])
        assert images is not None
        images = images.to(self.device)
        ids = self._to_tensor(request.prompt)[None]
        positions = backbone.image_positions(ids, torch.ones_like(ids), images, [1])
        plan = self._cache.plan_prefill(request, 0, request.length)
        states = self._run_decoder(ids, positions, plan, **backbone.seen(ids, images, [1]))
        request.cached = len(request.prompt)
        request.position_offset = int(positions.max()) + 1 - request.cached
        if request.row.ids:  # it was preempted, and its response is prefilled next
            return [], states[:0]
        return [request], states[-1:]

    def _run_decoder(self, ids: Tensor, positions: Tensor, plan: AttentionPlan, **image_inputs: Any) -> Tensor:
        """Return the [T, D] final hidden states of the packed row `ids` [1, T]."""
        output = self.model.backbone.decoder(
            input_ids=ids, position_ids=positions, use_cache=False, packed_plan=plan, **image_inputs
        )
        states: Tensor = output.last_hidden_state[0]
        return states

    def _sample_next_tokens(self, requests: list[BatchedRequest], logits: Tensor) -> None:
        """Sample from `logits` [B, V], in one call for all requests with the same sampling distribution."""
        groups: dict[SamplingParams, list[int]] = defaultdict(list)
        for index, request in enumerate(requests):
            groups[replace(request.sampling, max_new_tokens=1, stop=())].append(index)
        for sampling, indices in groups.items():
            members = [requests[index] for index in indices]
            group_logits = logits[self._to_tensor(indices)]
            seen = None
            if sampling.repetition_penalty != 1:
                seen = torch.zeros_like(group_logits, dtype=torch.bool)
                for mask, request in zip(seen, members, strict=True):
                    mask[self._to_tensor([*request.prompt, *request.row.ids])] = True
            uniform = get_next_uniforms([request.row for request in members], self.device)
            sampled = sample_tokens(group_logits, uniform, sampling, seen, _bind_logits_processors(members))
            results = [tensor.cpu().split(1) for tensor in sampled]
            for request, token, logp, sampling_logp in zip(members, *results, strict=True):
                request.engine.append_tokens([request.row], token, logp, sampling_logp)

    def _to_tensor(self, values: Sequence[int]) -> Tensor:
        return torch.tensor(values, dtype=torch.long, device=self.device)


def _bind_logits_processors(requests: Sequence[BatchedRequest]) -> Callable[[Tensor], Tensor] | None:
    """Return a function that applies each request's own logits processor to its row, or None if none has one."""
    processors = [request.engine.bind_logits_processor([request.row]) for request in requests]
    if not any(processors):
        return None

    def process(logits: Tensor) -> Tensor:
        rows = zip(processors, logits.split(1), strict=True)
        return torch.cat([row if processor is None else processor(row) for processor, row in rows])

    return process


def _starts_with_images(request: BatchedRequest) -> bool:
    """Return whether the request's next tokens are a prompt with images."""
    return not request.cached and get_prompt_images(request.prompt) is not None
