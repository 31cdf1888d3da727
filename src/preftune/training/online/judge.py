"""Has a rollout's responses scored: by the judge, by judges of segments, and by one that is only monitored."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import torch
from torch import Tensor

from preftune.config.online import DenseConfig, OnlineConfig
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.packing.steps import segment_ends
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example, Response
from preftune.judges.classifier import Classifier
from preftune.judges.functions import DIALOGUE, TOKEN_IDS, ListFunction, TrainerState
from preftune.judges.judge import Opened, functions, header, inputs, score, unscorable
from preftune.losses.advantages import VARIANCE_FLOOR
from preftune.losses.token_rewards import missing_end, overlong_penalty, segment_end
from preftune.methods.advantages import RolloutTensors
from preftune.runs.distributed import Processes
from preftune.runs.durable import failpoint
from preftune.sampling.journal import Journal
from preftune.sampling.samples import Sample, as_tree
from preftune.training.learner import Interrupted
from preftune.training.online import monitor
from preftune.training.online.rollout import Judged, longest_turns, padded, token_mask


@dataclass
class Judges:
    """The judge, those of segments by name, and the gold judge, which is only monitored."""

    judge: Opened
    dense: dict[str, Opened]
    gold: Opened | None

    @property
    def everyone(self) -> list[Opened]:
        """All of them."""
        return [*self._named.values()]

    @property
    def functions(self) -> list[ListFunction]:
        """All reward functions for TRL."""
        return [function for one in self.everyone for function in functions(one.judge)]

    @property
    def inputs(self) -> dict[str, str]:
        """Hashes of what a run must find again when it goes on."""
        return {key: value for name, one in self._named.items() for key, value in inputs(one.facts, name).items()}

    @property
    def _named(self) -> dict[str, Opened]:
        dense = {f"dense.{name}": one for name, one in self.dense.items()}
        return {"judge": self.judge, **dense, **({"gold": self.gold} if self.gold else {})}


Greedy = tuple[Tensor, Tensor, Tensor]
"""[G, 1] score, whether it finished, and length of the greedy response to each prompt."""


@dataclass
class Scorer:
    """Scores samples. The judges' answers are kept on disk as they come, so that none is asked for twice."""

    config: OnlineConfig
    tokenizer: ChatTokenizer
    judges: Judges
    should_stop: Callable[[], bool]
    world: Processes

    def begin(self, state: TrainerState) -> None:
        """Tell reward functions for TRL where the training is. What they log from here on belongs to the rollout that begins."""
        for function in self.judges.functions:
            function.state, function.logged = state, []

    def logged(self) -> dict[str, float]:
        """The means of the metrics that reward functions have logged."""
        everywhere = self.world.gather([pair for function in self.judges.functions for pair in function.logged])
        values: dict[str, list[float]] = {}
        for name, value in chain.from_iterable(everywhere):
            values.setdefault(name, []).append(value)
        return {name: fmean(values[name]) for name in sorted(values)}

    def record(self, example: Example, samples: Sequence[Sample]) -> Example:
        """A prompt with its samples as the judge reads them."""
        responses = []
        for s in samples:
            text = self.tokenizer.sampled_text(example.prompt, s.ids, s.text_end)
            meta: dict[str, Any] = {TOKEN_IDS: s.ids}
            if s.dialogue is not None:  # judges of one answer read the last one
                text = s.dialogue.messages[s.dialogue.last]["content"]
                meta[DIALOGUE] = vars(s.dialogue)
            responses.append(Response(text, finished=s.finish == "stop", meta=meta))
        return replace(example, responses=tuple(responses))

    def ask(self, path: Path, records: Sequence[Example], judge: Opened) -> list[Example]:
        """The records with the judge's scores; what the journal at `path` holds isn't asked for again. Raises Interrupted.

        Each process asks for its part, and all get everything.
        """

        def ask_for(part: Sequence[Example]) -> list[Example]:
            with Journal(self.world.own_file(path), header(part, judge), replace=True) as journal:
                scored = score(part, judge.judge, journal, should_stop=self.should_stop)
            if scored is None:
                raise Interrupted
            return scored

        scored = self.world.spread(records, ask_for)
        failpoint("rollout.scored")
        return scored

    def judged(self, folder: Path, prompts: Sequence[Example], samples: Sequence[Sequence[Sample]]) -> list[Judged]:
        """Each prompt's samples with their scores and the rewards of their segments."""
        records = [self.record(example, each) for example, each in zip(prompts, samples, strict=True)]
        dense = [
            [turn_rewards(s) if self.config.turn_rewards else np.full(len(s.written), np.nan) for s in each]
            for each in samples
        ]
        scored = self.ask(folder / "scores.jsonl", records, self.judges.judge)
        for name, judge in self.judges.dense.items():
            self._add_segment_rewards(
                folder / f"scores-{name}.jsonl", judge, self.config.dense[name], records, samples, dense
            )
        judged = []
        for example, each, rewards in zip(scored, samples, dense, strict=True):
            parts = {
                p: np.array([r.meta["scores"][p] for r in example.responses], dtype=np.float64)
                for p in self.config.judge.parts
            }
            token_values = {"sampler_logprobs": tuple(s.drawn_logp for s in each), "segment_rewards": tuple(rewards)}
            prompt = self.tokenizer.encode_prompt(example.prompt, example.tools)
            record = as_tree(prompt, each, name=example.id, where=example.where)
            judged.append(
                Judged(example, replace(record, scores=scores_of(example), ratings=parts, token_values=token_values))
            )
        return judged

    def gold_metrics(self, folder: Path, number: int, examples: Sequence[Example]) -> dict[str, float]:
        """Metrics of the gold judge's scores, in the rollouts that it scores."""
        if self.judges.gold is None or (number - 1) % self.config.gold_every:
            return {}
        gold = np.stack(
            [scores_of(example) for example in self.ask(folder / "scores-gold.jsonl", examples, self.judges.gold)]
        )
        return monitor.scores_of(gold, "gold") | monitor.agreement(
            np.stack([scores_of(example) for example in examples]), gold
        )

    def tensors(
        self,
        records: Sequence[TokenizedRecord],
        greedy: Greedy | None,
        coefficients: Mapping[str, float],
        moments: Moments,
    ) -> tuple[RolloutTensors, dict[str, float]]:
        """What advantages are made of, with final scores; and with `normalise: running` the moments of all scores so far, as metrics."""
        parts = {part: np.stack([record.ratings[part] for record in records]) for part in self.config.judge.parts}
        combined = self.combined(np.stack([record.scores for record in records]), parts, coefficients.get("cost", 0.0))
        scale, metrics = lambda scores: scores, {}
        if self.config.method.normalise == "running":
            moments = with_scores(moments, combined)
            scale = lambda scores: normalised(scores, moments)
            metrics = dict(zip(("scores_seen", "scores_mean", "scores_squares"), moments, strict=True))
        finished = torch.tensor([record.finished for record in records])
        lengths = torch.tensor([longest_turns(record) for record in records])
        scores, weights = self.final(scale(combined), finished, lengths)
        known = lambda name: padded(records, name) if name in records[0].token_values else None
        rewards, mask, old_logprobs = padded(records, "segment_rewards"), token_mask(records), known("old_logprobs")
        tensors = RolloutTensors(
            scores=scores,
            weights=weights,
            mask=mask,
            dense_rewards=rewards.nan_to_num(),
            segment_ends=mask & ~rewards.isnan(),
            old_logprobs=padded(records, "sampler_logprobs") if old_logprobs is None else old_logprobs,
            reference_logprobs=known("reference_logprobs"),
            values=known("values"),
            teacher_logprobs=known("teacher_logprobs"),
            taught=known("taught"),
            greedy_scores=None if greedy is None else self.final(scale(greedy[0]), *greedy[1:])[0].squeeze(1),
        )
        return tensors, metrics

    def _add_segment_rewards(
        self,
        path: Path,
        judge: Opened,
        config: DenseConfig,
        records: Sequence[Example],
        samples: Sequence[Sequence[Sample]],
        rewards: list[list[np.ndarray]],
    ) -> None:
        """Add one judge's rewards of segments to `rewards`, which has an array per response."""
        decoded = [[token_offsets(s.ids, self.tokenizer.decode, s.text_end) for s in each] for each in samples]
        if isinstance(judge.judge, Classifier) and judge.judge.per:  # it scores all steps of a response at once
            per = judge.judge.per
            for g, record in enumerate(self.ask(path, records, judge)):
                texts, offsets = zip(*decoded[g], strict=True)
                ends = [segment_ends(text, per) for text in texts]  # an empty response has none, but one score
                own = [r.meta["step_scores"][: len(places)] for r, places in zip(record.responses, ends, strict=True)]
                self._add(rewards[g], segment_rewards(np.concatenate(own), ends, offsets, config))
            return
        asked = [
            segment_record(record, [text for text, _ in each], config)
            for record, each in zip(records, decoded, strict=True)
        ]
        with_text = [g for g, (record, _) in enumerate(asked) if record.responses]
        scored = self.ask(path, [asked[g][0] for g in with_text], judge)
        for g, scores in zip(with_text, map(scores_of, scored), strict=True):
            self._add(rewards[g], segment_rewards(scores, asked[g][1], [offsets for _, offsets in decoded[g]], config))

    @staticmethod
    def _add(rewards: list[np.ndarray], more: Sequence[np.ndarray]) -> None:
        """Add rewards of segments to those of other judges, response by response."""
        for n, new in enumerate(more):
            rewards[n] = np.where(np.isnan(new), rewards[n], np.nan_to_num(rewards[n]) + new)

    def combined(self, scores: np.ndarray, parts: Mapping[str, np.ndarray], cost_weight: float = 0.0) -> Tensor:
        """[G, N] the judge's scores; with `normalise_parts` its parts on one scale; with a constraint (reward - c * cost) / (1 + c).

        NaN where no part could score the response, or the cost is unknown.
        """
        constraint = self.config.constraint
        if not self.config.normalise_parts and constraint is None:
            return torch.from_numpy(scores)
        weights = {name: self.config.judge.weights.get(name, 1.0) for name in parts}
        if constraint is not None:
            weights[constraint.part] = -cost_weight
        scaled = {
            name: _standardised(values) if self.config.normalise_parts else values for name, values in parts.items()
        }
        total = np.sum([weights[name] * np.nan_to_num(values) for name, values in scaled.items()], axis=0) / (
            1 + cost_weight
        )
        unknown = unscorable(parts, self.config.judge.weights, () if constraint is None else (constraint.part,))
        return torch.from_numpy(np.where(unknown, np.nan, total))

    def final(self, scores: Tensor, finished: Tensor, lengths: Tensor) -> tuple[Tensor, Tensor]:
        """[G, N] scores after clipping and the penalties for cut and long responses, and the responses' weights in the loss.

        A response without a score has the weight 0.
        """
        settings = self.config.method
        if settings.reward_clip is not None:
            scores = scores.clamp(-settings.reward_clip, settings.reward_clip)
        weights = torch.ones_like(scores)
        if settings.missing_eos != "keep":
            scores, weights = missing_end(scores, finished, settings.missing_eos, settings.missing_eos_penalty)
        if settings.overlong is not None:
            scores = scores + overlong_penalty(lengths, self.config.rollout.max_new_tokens, settings.overlong)
        return scores, weights.masked_fill(scores.isnan(), 0.0)


def scores_of(record: Example) -> np.ndarray:
    """[N] scores of a record's responses, NaN for those without one."""
    return np.array([np.nan if r.score is None else r.score for r in record.responses], dtype=np.float64)


def _standardised(values: np.ndarray) -> np.ndarray:
    """Values scaled to mean 0 and standard deviation 1; NaN is ignored."""
    known = values[~np.isnan(values)]
    return (values - known.mean()) / (known.std(ddof=1) + 1e-4) if len(known) > 1 else values * 0


# --- `normalise: running` -----------------------------------------------------------------------------------------------------

Moments = tuple[float, float, float]
"""Number, mean and summed squared deviations of all scores so far."""


def with_scores(moments: Moments, scores: Tensor) -> Moments:
    """The moments after more scores (Chan et al., 1979)."""
    count, mean, squares = moments
    new = scores[~scores.isnan()].double()
    total = count + len(new)
    if not len(new):
        return moments
    gap = float(new.mean()) - mean
    return (
        total,
        mean + gap * len(new) / total,
        squares + float((new - new.mean()).square().sum()) + gap**2 * count * len(new) / total,
    )


def normalised(scores: Tensor, moments: Moments) -> Tensor:
    """Scores scaled by the mean and standard deviation of all scores so far."""
    count, mean, squares = moments
    return (scores - mean) / (squares / max(count - 1, 1) + VARIANCE_FLOOR) ** 0.5


def turn_rewards(sample: Sample) -> np.ndarray:
    """[T] on the last token of each turn its reward, NaN elsewhere.

    The response's score, which lands on the last token, is the sum of all rewards. What earlier turns got is taken off there.
    """
    assert sample.dialogue is not None
    ends = np.cumsum([end - start for start, end in sample.dialogue.turns]) - 1
    rewards = np.full(len(sample.written), np.nan)
    rewards[ends] = np.array(sample.dialogue.rewards, dtype=np.float64)  # NaN for a turn without a reward
    rewards[-1] = -np.nansum(rewards[:-1])
    return rewards


def token_offsets(
    ids: Sequence[int], decode: Callable[[Sequence[int]], str], text_end: int | None = None
) -> tuple[str, list[tuple[int, int]]]:
    """The decoded text up to `text_end`, and each token's start and end in the whole. One without text has an empty range."""
    offsets, start = [], 0
    for count in range(1, len(ids) + 1):
        end = max(start, len(decode(ids[:count])))
        offsets.append((start, end))
        start = end
    return decode(ids)[:text_end], offsets


def segment_record(record: Example, texts: Sequence[str], config: DenseConfig) -> tuple[Example, list[list[int]]]:
    """The record with one response per segment, as the judge gets it, and the ends of each response's segments."""
    ends = [segment_ends(text, config.per) for text in texts]
    responses = []
    for response, text, places in zip(record.responses, texts, ends, strict=True):
        starts = [0, *places][: len(places)] if config.of == "segment" else [0] * len(places)
        responses += [
            replace(response, text=text[a:b].strip(), finished=True, score=None, meta={})
            for a, b in zip(starts, places, strict=True)
        ]
    return replace(record, responses=tuple(responses)), ends


def segment_rewards(
    scores: np.ndarray, ends: Sequence[Sequence[int]], offsets: Sequence[Sequence[tuple[int, int]]], config: DenseConfig
) -> list[np.ndarray]:
    """Rewards per token, one array per response, from the `scores` of all its segments in a row; NaN on tokens that end no segment.

    A segment with a NaN score has no reward, and `gain` compares the next one with the last known score.
    """
    all_rewards, at = [], 0
    for places, tokens in zip(ends, offsets, strict=True):
        own = scores[at : at + len(places)]
        at += len(places)
        known = ~np.isnan(own)
        own, places = (
            own[known] - config.baseline,
            [place for place, is_known in zip(places, known, strict=True) if is_known],
        )
        if config.of == "gain":
            own = np.diff(own, prepend=0.0)
        rewards = np.full(len(tokens), np.nan)
        for token, value in zip(segment_end(places, tokens), own, strict=True):
            rewards[token] = np.nan_to_num(rewards[token]) + config.weight * value
        all_rewards.append(rewards)
    return all_rewards
