"""The local engine: samples N responses to each of many prompts, with any model that Preftune loads.

A prompt is read once for all its responses. Each step then reads one packed row, with one token for each unfinished response. A finished
response leaves at once, and waiting prompts start as soon as the cache has room for them.
"""

from __future__ import annotations

import contextlib
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence
from transformers import GenerationConfig, LogitsProcessor, StoppingCriteria

from preftune.data.packing.batch import common_prefix
from preftune.data.packing.images import BatchImages, images_of
from preftune.data.packing.tokenized_record import opening
from preftune.errors import UserError
from preftune.language import t
from preftune.models.logprobs import finish_logits
from preftune.models.policy import LanguageModel, language_head
from preftune.models.positions import rope_for
from preftune.models.vision import prove_images
from preftune.runs.device import exact_device, memory
from preftune.sampling.cache import Cache, Decode, Prefill, Store
from preftune.sampling.own_logits import OwnLogits, own_logits
from preftune.sampling.samples import Numbers, Prompts, Row, Sample, numbers_of
from preftune.sampling.sampling import Sampling, draw, stop_text_at, uniforms

CACHE_BYTES = 2 * 10**9
"""Size of the cache for keys and values, where nothing else is said."""
PREFILL_TOKENS = 2048
"""Prompt tokens read in one forward pass."""


def cache_size(gigabytes: float, device: torch.device) -> int:
    """Bytes for the cache of an engine on this device. With the default a GPU takes a third of its free memory, if that is more.

    More responses fit at once then, and a GPU samples many in hardly more time than one.
    """
    size = int(gigabytes * 1e9)
    return size if size != CACHE_BYTES or device.type == "cpu" else max(size, memory(device)[0] // 3)


@dataclass
class Engine:
    """Samples responses from `model`. `turn_ends` are the token ids that end a turn; `decode` turns ids into text, for stop texts."""

    model: LanguageModel
    turn_ends: frozenset[int]
    decode: Callable[[Sequence[int]], str] | None = None
    cache_bytes: int = CACHE_BYTES
    on_token: Callable[[int, int, int], None] | None = None
    """Called for each new token with the index of its prompt, the number of its response, and its id."""
    stop: tuple[str, ...] = field(default=(), init=False)
    _change: OwnLogits | None = field(default=None, init=False)
    _ends: frozenset[int] = field(default=frozenset(), init=False)
    """The `turn_ends`, and the tokens of images where prompts have some: no model reads one that has no image."""

    @torch.no_grad()
    def generate(
        self,
        prompts: Prompts,
        n: Numbers,
        sampling: Sampling,
        seed: int = 0,
        *,
        should_stop: Callable[[], bool] = lambda: False,
    ) -> Iterator[Sample]:
        """Yield `n` responses to each prompt as they finish, in any order; or those with the numbers `n`, if others exist already.

        A response depends on its seed, prompt and number alone. `should_stop` is called at every step; if it returns True, unfinished
        responses are dropped. Raises UserError for an empty prompt, or one that leaves no room for a response.
        """
        asked = numbers_of(prompts, n)
        self._judge(prompts, asked)
        seen = [images for images in map(images_of, prompts) if images is not None]
        prove_images(self.model.backbone, seen)
        self._ends = self.turn_ends | {int(token) for images in seen[:1] for token in images.reader.token_ids}
        if sampling.stop and self.decode is None:
            raise ValueError("stop texts need a `decode`")
        self.stop, self._change = sampling.stop, own_logits(sampling)
        limit = self.model.backbone.same_rope_up_to or 0
        long = [0 < limit < len(prompt) + self.room(prompt, sampling) for prompt in prompts]
        for kind in sorted(set(long)):
            part = [numbers if one == kind else [] for numbers, one in zip(asked, long, strict=True)]
            with rope_for(self.model.hf, max(1, limit + kind)):
                yield from self._samples(prompts, part, sampling, seed, should_stop)

    def _samples(
        self,
        prompts: Sequence[Sequence[int]],
        asked: list[list[int]],
        sampling: Sampling,
        seed: int,
        should_stop: Callable[[], bool],
    ) -> Iterator[Sample]:
        """The responses `asked` for, to prompts for which the model uses the same rotary frequencies."""
        waiting = deque(sorted((i for i in range(len(prompts)) if asked[i]), key=lambda i: (-len(prompts[i]), i)))
        if not self.model.backbone.packed:
            yield from generate_plainly(self, prompts, asked, waiting, sampling, seed, should_stop)
            return
        self.model.eval()
        with cast_once(self.model.backbone.decoder, self.model.backbone.compute), self.model.backbone.precision():
            yield from _Run(self, prompts, asked, waiting, sampling, seed).samples(should_stop)

    @property
    def window(self) -> int | None:
        """Most tokens of prompt and response together that the model can read; None if its config does not say."""
        return getattr(self.model.hf.config.get_text_config(), "max_position_embeddings", None)

    def _judge(self, prompts: Sequence[Sequence[int]], asked: Sequence[Sequence[int]]) -> None:
        for i, prompt in enumerate(prompts):
            if asked[i] and not len(prompt):
                raise UserError("the prompt is empty", where=t("prompt {number}", i + 1))
            if asked[i] and self.window is not None and len(prompt) >= self.window:
                raise UserError(
                    t(
                        "the prompt has {n} tokens, and the model can read {window} together with the response",
                        len(prompt),
                        self.window,
                    ),
                    where=t("prompt {number}", i + 1),
                    fix="Shorten it.",
                )

    def room(self, prompt: Sequence[int], sampling: Sampling) -> int:
        """Most tokens that a response to this prompt can have: `max_new_tokens`, or what is left of the model's window."""
        left = sampling.max_new_tokens if self.window is None else self.window - len(prompt)
        return min(sampling.max_new_tokens, left)

    def change(self, rows: Sequence[Row]) -> Callable[[Tensor], Tensor] | None:
        """What the user's own function makes of the logits of these responses, if there is one."""
        return self._change and partial(self._change, [tuple(row.ids) for row in rows])

    def advance(self, rows: Sequence[Row], tokens: Tensor, logp: Tensor, drawn: Tensor) -> list[int]:
        """Add the next token to each response ([B] tensors), mark finished ones, and return the indices of the others."""
        staying = []
        for at, (row, token, own_logp, drawn_logp) in enumerate(
            zip(rows, tokens.tolist(), logp.tolist(), drawn.tolist(), strict=True)
        ):
            row.ids.append(token)
            row.logp.append(own_logp)
            row.drawn.append(drawn_logp)
            if self.on_token is not None:
                self.on_token(row.prompt, row.number, token)
            if token in self._ends:
                row.finish = "stop"
            elif (text_end := self._stop_text(row.ids)) is not None:
                row.finish, row.text_end = "stop", text_end
            elif len(row.ids) == len(row.uniform):
                row.finish = "length"
            else:
                staying.append(at)
        return staying

    def _stop_text(self, ids: Sequence[int]) -> int | None:
        """Where the first stop text begins in the decoded response, if there is one."""
        if not self.stop:
            return None
        assert self.decode is not None
        return stop_text_at(self.decode(ids), self.stop)


class _Run:
    """One call of `generate`: the unfinished responses, one row each, and their cache."""

    def __init__(
        self,
        engine: Engine,
        prompts: Sequence[Sequence[int]],
        asked: list[list[int]],
        waiting: deque[int],
        sampling: Sampling,
        seed: int,
    ) -> None:
        self.engine, self.prompts, self.asked, self.waiting = engine, prompts, asked, waiting
        self.sampling, self.seed = sampling, seed
        self.device = engine.model.backbone.device
        config = engine.model.hf.config.get_text_config()
        heads = getattr(config, "num_key_value_heads", None) or config.num_attention_heads
        width = getattr(config, "head_dim", None) or config.hidden_size // config.num_attention_heads
        size = 2 if engine.model.backbone.compute == torch.bfloat16 else 4
        self.places = max(1, engine.cache_bytes // (2 * config.num_hidden_layers * heads * width * size))
        self.cache = Cache(config.num_hidden_layers)
        weight, self.head = language_head(engine.model.backbone)
        self.vocabulary, self.multiply = len(weight), product(weight, None, self.head["compute"])
        self.rows: list[Row] = []
        self.groups: list[int] = []  # the prompt in each slot of the cache
        self.ahead: dict[
            int, int
        ] = {}  # by prompt with images: how far the positions after it are from the number of its tokens
        self.group = torch.zeros(0, dtype=torch.long)  # [B] slot of each row's prompt
        self.own = torch.zeros(0, dtype=torch.long)  # [B] tokens of each row that are in the cache
        self.states = torch.zeros(
            0
        )  # [S, D] hidden states for the next tokens; responses that begin share their prompt's
        self.source = torch.zeros(0, dtype=torch.long)  # [B] the state of each row
        self.seen: Tensor | None = None  # [B, V] tokens that the repetition penalty applies to

    def samples(self, should_stop: Callable[[], bool]) -> Iterator[Sample]:
        """Sample until no response is unfinished and no prompt is waiting."""
        while self.waiting or self.rows:
            if should_stop():
                return
            self._admit()
            ended = self._draw()
            yield from ended
            if self.rows:
                self._forward()

    def _cost(self, prompt: int) -> int:
        """Most tokens that a prompt and its responses can have in the cache."""
        return len(self.prompts[prompt]) + len(self.asked[prompt]) * self.engine.room(
            self.prompts[prompt], self.sampling
        )

    def _admit(self) -> None:
        """Read as many waiting prompts as the cache has room for; one that needs more than the whole cache runs alone."""
        taken = sum(self._cost(i) for i in self.groups)
        new: list[int] = []
        while self.waiting and (taken + self._cost(self.waiting[0]) <= self.places or not (self.groups or new)):
            taken += self._cost(self.waiting[0])
            new.append(self.waiting.popleft())
        while new:
            part = [new.pop(0)]
            while new and sum(len(self.prompts[i]) for i in part) + len(self.prompts[new[0]]) <= PREFILL_TOKENS:
                part.append(new.pop(0))
            self._prefill(part)

    def _prefill(self, part: list[int]) -> None:
        lengths = tuple(len(self.prompts[i]) for i in part)
        images = [images_of(self.prompts[i]) for i in part]
        shared = common_prefix([opening(self.prompts[i], seen) for i, seen in zip(part, images, strict=True)])
        counts = [len(self.asked[i]) for i in part]
        plan = Prefill(self.cache, lengths, len(self.groups), shared)
        ids = plan.layout.gathered(torch.tensor([t for i in part for t in self.prompts[i]])).to(self.device)
        seen = BatchImages.of(images)
        seen = seen and seen.to(self.device)
        places = [torch.arange(length) for length in lengths] if seen is None else self._places_with_images(part, seen)
        positions = plan.layout.gathered(torch.cat(places, -1), -1).to(self.device)
        ends = shared + torch.tensor(plan.layout.own, device=self.device).cumsum(0) - 1
        last = self._read(ids, positions, plan, seen)[ends]
        slots = torch.arange(len(part), device=self.device) + len(self.groups)
        each = torch.tensor(counts, device=self.device)
        grown = lambda old, new: torch.cat([old.to(new), new]) if len(old) else new
        self.source = grown(
            self.source, len(self.states) + torch.arange(len(part), device=self.device).repeat_interleave(each)
        )
        self.states = grown(self.states, last)
        self.group = grown(self.group, slots.repeat_interleave(each))
        self.own = grown(self.own, torch.zeros(sum(counts), dtype=torch.long, device=self.device))
        self.groups += part
        for i in part:
            room = self.engine.room(self.prompts[i], self.sampling)
            self.rows += [
                Row(i, number, uniforms(self.seed, self.prompts[i], number, room)) for number in self.asked[i]
            ]
        if self.sampling.repetition_penalty != 1:
            marks = torch.zeros((len(part), self.vocabulary), dtype=torch.bool, device=self.device)
            for row, i in enumerate(part):
                marks[row, torch.tensor(self.prompts[i], device=self.device)] = True
            marks = marks.repeat_interleave(each, 0)
            self.seen = marks if self.seen is None else torch.cat([self.seen, marks])

    def _places_with_images(self, part: list[int], images: BatchImages) -> list[Tensor]:
        """[.., length] positions of each prompt's tokens. Those of an image may take less room than it has tokens."""
        rows = [torch.tensor(self.prompts[i], device=self.device) for i in part]
        ids, mask = (pad_sequence(each, batch_first=True) for each in (rows, [torch.ones_like(row) for row in rows]))
        positions = self.engine.model.backbone.image_positions(ids, mask, images, [1] * len(part))
        places = [positions[..., row, : len(self.prompts[i])] for row, i in enumerate(part)]
        self.ahead |= {i: int(own.max()) + 1 - own.shape[-1] for i, own in zip(part, places, strict=True)}
        return places

    def _read(
        self, ids: Tensor, positions: Tensor, plan: Prefill | Decode, images: BatchImages | None = None
    ) -> Tensor:
        """[T, D] hidden states, after the final norm, of a packed row of tokens; `images` are those of its prompts."""
        backbone = self.engine.model.backbone
        seen = {} if images is None else backbone.seen(ids[None], images, [1] * len(images.records))
        options = {"position_ids": positions.unsqueeze(-2), "use_cache": False, "packed_plan": plan, **seen}
        states: Tensor = backbone.decoder(input_ids=ids[None], **options).last_hidden_state[0]
        return states

    def _logits(self) -> Tensor:
        """[B, V] logits of every row's next token."""
        products = self.multiply(self.states)
        if len(products) < len(self.rows):
            products = products[self.source]
        logits = finish_logits(products, self.head["bias"], self.head["softcap"])
        return logits if self.head["scale"] == 1 else logits.float() * self.head["scale"]

    def _draw(self) -> list[Sample]:
        """Sample the next token of every row; remove and return the finished responses."""
        uniform = torch.tensor(
            [row.uniform[len(row.ids)] for row in self.rows], dtype=torch.float64, device=exact_device(self.device)
        )
        tokens, logp, drawn = draw(self._logits(), uniform, self.sampling, self.seen, self.engine.change(self.rows))
        if self.seen is not None:
            self.seen[torch.arange(len(tokens), device=self.device), tokens] = True
        self.tokens, self.states, self.source = tokens, self.states[:0], self.source[:0]
        staying = self.engine.advance(self.rows, tokens, logp, drawn)
        ended = [row.sample() for row in self.rows if row.finish is not None]
        if ended:
            self._compact(staying)
        return ended

    def _compact(self, staying: list[int]) -> None:
        """Remove all other rows, and the prompts without unfinished responses, from the cache."""
        order = _move_to_front(self.cache.responses, staying)
        index = torch.tensor(order, dtype=torch.long, device=self.device)
        self.rows = [self.rows[at] for at in order]
        self.group, self.own, self.tokens = self.group[index], self.own[index], self.tokens[index]
        self.seen = None if self.seen is None else self.seen[index]
        used = sorted(set(self.group.tolist()))
        if len(used) < len(self.groups):
            order = _move_to_front(self.cache.prompts, used)
            slot = torch.zeros(len(self.groups), dtype=torch.long, device=self.device)
            slot[order] = torch.arange(len(order), device=self.device)
            self.groups, self.group = [self.groups[at] for at in order], slot[self.group]

    def _forward(self) -> None:
        """Read the tokens that were just sampled."""
        prompts = torch.tensor([len(self.prompts[i]) for i in self.groups], device=self.device)
        plan = Decode(self.cache, self.group, self.own, prompts)
        ahead = (
            torch.tensor([self.ahead.get(i, 0) for i in self.groups], device=self.device)[self.group]
            if self.ahead
            else 0
        )
        self.states = self._read(self.tokens, plan.position + ahead, plan)
        self.source = torch.arange(len(self.states), device=self.device)
        self.own = self.own + 1


def _move_to_front(stores: Sequence[Store], staying: list[int]) -> list[int]:
    """Copy rows that stay into the places of rows that don't, so that they are the first ones; returns which row is now in each place."""
    order = list(range(len(staying)))
    free = sorted(set(order) - set(staying))
    moved = [row for row in staying if row >= len(staying)]
    for store in stores:
        store.move(moved, free)
    for place, row in zip(free, moved, strict=True):
        order[place] = row
    return order


ROWS = 128
"""Rows of a product for which oneDNN chooses a weight's layout in memory."""


def product(weight: Tensor, bias: Tensor | None, dtype: torch.dtype) -> Callable[[Tensor], Tensor]:
    """x @ weight.T + bias in `dtype`; on a CPU the weight is laid out once as oneDNN reads it."""
    weight, bias = weight.detach().to(dtype), None if bias is None else bias.detach().to(dtype)
    if weight.device.type == "cpu" and dtype == torch.bfloat16 and torch.backends.mkldnn.is_available():
        with contextlib.suppress(
            AttributeError, NotImplementedError, RuntimeError
        ):  # another build of torch: the plain product will do
            packed = torch.ops.mkldnn._reorder_linear_weight(weight.contiguous(), ROWS)
            return lambda x: torch.ops.mkldnn._linear_pointwise(x.to(dtype), packed, bias, "none", [], "")
    return lambda x: F.linear(x.to(dtype), weight, bias)


@contextlib.contextmanager
def cast_once(model: nn.Module, dtype: torch.dtype) -> Iterator[None]:
    """Inside, linear layers multiply by copies of their weights in `dtype`. Adapters, which are small, and the weights stay as they are."""
    layers = [
        m
        for name, m in model.named_modules()
        if type(m) is nn.Linear and "lora_" not in name and m.weight.dtype != dtype
    ]
    try:
        for layer in layers:
            vars(layer)["forward"] = product(layer.weight, layer.bias, dtype)
        yield
    finally:
        for layer in layers:
            vars(layer).pop("forward", None)


# --- models that cannot read packed rows ---------------------------------------------------------------------------------------

PLAIN_ROWS = 32
"""Responses in a batch at most."""


def generate_plainly(
    engine: Engine,
    prompts: Sequence[Sequence[int]],
    asked: Sequence[Sequence[int]],
    order: Sequence[int],
    sampling: Sampling,
    seed: int,
    should_stop: Callable[[], bool],
) -> Iterator[Sample]:
    """The samples of `Engine.generate` by transformers' own `generate`, batch by batch: slower, but right for every architecture.

    The prompts of a batch are equally long: padding before a prompt would change the state of recurrent layers.
    """
    length = lambda i: len(prompts[i])
    for _, same in groupby(sorted(order, key=length, reverse=True), length):
        rows = [
            Row(i, number, uniforms(seed, prompts[i], number, engine.room(prompts[i], sampling)))
            for i in same
            for number in asked[i]
        ]
        for start in range(0, len(rows), PLAIN_ROWS):
            batch = rows[start : start + PLAIN_ROWS]
            _draw_batch(engine, prompts, batch, sampling, should_stop)
            yield from (row.sample() for row in batch if row.finish is not None)
            if should_stop():
                return


def _draw_batch(
    engine: Engine,
    prompts: Sequence[Sequence[int]],
    rows: list[Row],
    sampling: Sampling,
    should_stop: Callable[[], bool],
) -> None:
    backbone = engine.model.backbone
    model, ids = backbone.hf, torch.tensor([prompts[row.prompt] for row in rows], device=backbone.device)
    times = Counter(row.prompt for row in rows)
    images = BatchImages.of([images_of(prompts[i]) for i in times])
    seen = {} if images is None else backbone.seen(ids, images.to(backbone.device), [*times.values()])
    settings, model.generation_config = (
        model.generation_config,
        GenerationConfig(),
    )  # the model's own could change what is drawn
    try:
        with backbone.precision():
            model.generate(
                ids,
                **seen,
                attention_mask=torch.ones_like(ids),
                generation_config=GenerationConfig(
                    max_new_tokens=len(rows[0].uniform), do_sample=False, pad_token_id=0
                ),
                logits_processor=[_Draw(engine, rows, sampling)],
                stopping_criteria=[_AllEnded(rows, should_stop)],
            )
    finally:
        model.generation_config = settings


class _Draw(LogitsProcessor):
    """Draws the next token of every row, and hides all others from `generate`, which takes the most likely one."""

    def __init__(self, engine: Engine, rows: list[Row], sampling: Sampling) -> None:
        self.engine, self.rows, self.sampling = engine, rows, sampling

    def __call__(self, input_ids: Tensor, scores: Tensor) -> Tensor:
        """[B, V] logits to [B, V]: 0 for the drawn token, minus infinity for the others."""
        live = [at for at, row in enumerate(self.rows) if row.finish is None]
        chosen = input_ids.new_zeros(len(self.rows))
        if live:
            drawn_by = [self.rows[at].uniform[len(self.rows[at].ids)] for at in live]
            uniform = torch.tensor(drawn_by, dtype=torch.float64, device=exact_device(scores.device))
            seen = None
            if self.sampling.repetition_penalty != 1:
                seen = torch.zeros_like(scores[live], dtype=torch.bool).scatter_(1, input_ids[live], True)
            rows = [self.rows[at] for at in live]
            tokens, logp, drawn = draw(scores[live].float(), uniform, self.sampling, seen, self.engine.change(rows))
            chosen[live] = tokens
            self.engine.advance(rows, tokens, logp, drawn)
        return torch.full_like(scores, -torch.inf).scatter_(1, chosen.unsqueeze(1), 0.0)


class _AllEnded(StoppingCriteria):
    """Ends `generate` when every response has ended, or when a signal asks to stop."""

    def __init__(self, rows: list[Row], should_stop: Callable[[], bool]) -> None:
        self.rows, self.should_stop = rows, should_stop

    def __call__(self, input_ids: Tensor, scores: Tensor, **kwargs: Any) -> Tensor:
        """[B] whether each row has ended."""
        stop = self.should_stop()
        return torch.tensor([stop or row.finish is not None for row in self.rows], device=input_ids.device)
