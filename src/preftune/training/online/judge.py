"""Rewards of a rollout: outcome scores, dense (process) rewards of segments, gold scores, and reward normalization."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import torch
from torch import Tensor

from preftune.config.objectives import MAIN_OBJECTIVE
from preftune.config.online import DenseConfig, OnlineConfig
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.packing.steps import find_segment_ends
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example, Response
from preftune.distributed.world import Processes
from preftune.judges.classifier import DecoderRewardJudge
from preftune.judges.functions import DIALOGUE, TOKEN_IDS, TrainerState, TrlRewardFunction, build_dialogue_response
from preftune.judges.judge import (
    LoadedJudge,
    build_score_journal_header,
    get_judge_input_hashes,
    list_reward_functions,
    score_records,
    unscorable_mask,
)
from preftune.losses.advantages import VARIANCE_FLOOR
from preftune.losses.token_rewards import missing_end, overlong_penalty, segment_end
from preftune.methods.advantages import RolloutTensors
from preftune.sampling.journal import Journal
from preftune.sampling.samples import Sample, samples_to_record
from preftune.training.learner import Interrupted
from preftune.training.online import monitor
from preftune.training.online.objectives import Objective
from preftune.training.online.rollout import ScoredGroup, build_token_mask, get_longest_turn_lengths, pad_token_values
from preftune.utils.durable import failpoint


@dataclass
class JudgeSet:
    """The main judge, the judges of segments by name, and the gold judge, which is only monitored."""

    judge: LoadedJudge
    dense: dict[str, LoadedJudge]
    gold: LoadedJudge | None
    legacy: bool = False
    """Whether the run began in a release whose judges read only the last answer after tool calls."""
    objectives: list[Objective] = field(default_factory=list)
    """Empty, or the main objective and the further ones."""

    def list_objectives(self, config: OnlineConfig, examples: Sequence[Example]) -> list[Objective]:
        """Return the objectives of these records. In a run without further ones, they all belong to the main one."""
        if self.objectives:
            return [objective for objective in self.objectives if objective.find_rows(examples)]
        return [Objective(MAIN_OBJECTIVE, config, self.judge, frozenset(example.id for example in examples))]

    @property
    def everyone(self) -> list[LoadedJudge]:
        """All judges."""
        return [*self._named.values()]

    @property
    def functions(self) -> list[TrlRewardFunction]:
        """All TRL-style reward functions."""
        return [function for opened in self.everyone for function in list_reward_functions(opened.judge)]

    @property
    def inputs(self) -> dict[str, str]:
        """Hashes of the judges' inputs, which must not change on resume."""
        hashes: dict[str, str] = {}
        for name, opened in self._named.items():
            hashes.update(get_judge_input_hashes(opened.facts, name))
        return hashes

    @property
    def _named(self) -> dict[str, LoadedJudge]:
        named = {"judge": self.judge}
        named |= {f"dense.{name}": opened for name, opened in self.dense.items()}
        named |= {f"objectives.{one.name}.judge": one.judge for one in self.objectives if not one.is_main}
        if self.gold:
            named["gold"] = self.gold
        return named


GreedyBaseline = tuple[Tensor, Tensor, Tensor]
"""[G, 1] score, whether it finished, and length of the greedy response to each prompt."""


@dataclass
class RolloutScorer:
    """Scores samples. The judges' answers are journaled to disk, so that none is requested twice."""

    config: OnlineConfig
    tokenizer: ChatTokenizer
    judges: JudgeSet
    should_stop: Callable[[], bool]
    world: Processes

    def begin(self, state: TrainerState) -> None:
        """Pass the trainer state to TRL-style reward functions, and reset their logged metrics for a new rollout."""
        for function in self.judges.functions:
            function.state = state
            function.logged = []

    def logged(self) -> dict[str, float]:
        """Return the means of the metrics that reward functions have logged."""
        everywhere = self.world.gather([pair for function in self.judges.functions for pair in function.logged])
        values: dict[str, list[float]] = {}
        for name, value in chain.from_iterable(everywhere):
            values.setdefault(name, []).append(value)
        return {name: fmean(values[name]) for name in sorted(values)}

    def record(self, example: Example, samples: Sequence[Sample]) -> Example:
        """Return a prompt with its decoded samples, as the judge reads them."""
        responses = []
        for sample in samples:
            text = self.tokenizer.decode_record_sample(example, sample.ids, sample.text_end)
            meta: dict[str, Any] = {TOKEN_IDS: sample.ids}
            if sample.dialogue is not None:  # single-turn judges read the last answer
                text = sample.dialogue.messages[sample.dialogue.last]["content"]
                meta[DIALOGUE] = vars(sample.dialogue)
            response = Response(text, finished=sample.finish == "stop", meta=meta)
            responses.append(response if self.judges.legacy else build_dialogue_response(response))
        return replace(example, responses=tuple(responses))

    def ask(self, path: Path, records: Sequence[Example], judge: LoadedJudge) -> list[Example]:
        """Return the records with the judge's scores, reusing those in the journal at `path`. Raises Interrupted.

        Each process scores its part, and all receive the whole result.
        """

        def ask_for(part: Sequence[Example]) -> list[Example]:
            with Journal(
                self.world.per_rank_path(path), build_score_journal_header(part, judge), replace=True
            ) as journal:
                scored = score_records(part, judge.judge, journal, should_stop=self.should_stop)
            if scored is None:
                raise Interrupted
            return scored

        scored = self.world.spread(records, ask_for)
        failpoint("rollout.scored")
        return scored

    def score(self, path: Path, records: Sequence[Example]) -> list[Example]:
        """Return the records with the scores of each one's own judge, as `ask` does."""
        scored = list(records)
        for objective in self.judges.list_objectives(self.config, records):
            own_path = path if objective.is_main else path.with_stem(f"{path.stem}@{objective.name}")
            answers = self.ask(own_path, objective.select(records), objective.judge)
            for row, record in zip(objective.find_rows(records), answers, strict=True):
                scored[row] = record
        return scored

    def judged(
        self, folder: Path, prompts: Sequence[Example], samples: Sequence[Sequence[Sample]]
    ) -> list[ScoredGroup]:
        """Score each prompt's samples, including the dense rewards of their segments."""
        records = [self.record(example, group) for example, group in zip(prompts, samples, strict=True)]
        dense = [self._initial_dense_rewards(group) for group in samples]
        scored = self.score(folder / "scores.jsonl", records)
        for name, judge in self.judges.dense.items():
            self._add_segment_rewards(
                folder / f"scores-{name}.jsonl", judge, self.config.dense[name], records, samples, dense
            )
        judged = []
        for example, group, rewards in zip(scored, samples, dense, strict=True):
            parts = {}
            for part in self._shared_parts:
                part_scores = [response.meta["scores"][part] for response in example.responses]
                parts[part] = np.array(part_scores, dtype=np.float64)
            token_values = {
                "sampler_logprobs": tuple(sample.drawn_logp for sample in group),
                "segment_rewards": tuple(rewards),
            }
            prompt = self.tokenizer.encode_record_prompt(example)
            record = samples_to_record(prompt, group, name=example.id, where=example.where)
            record = replace(record, scores=get_score_array(example), ratings=parts, token_values=token_values)
            judged.append(ScoredGroup(example, record))
        return judged

    @property
    def _shared_parts(self) -> list[str]:
        """The parts of the judge that score every prompt."""
        return [] if self.config.objectives else list(self.config.judge.parts)

    def _initial_dense_rewards(self, group: Sequence[Sample]) -> list[np.ndarray]:
        """Return each sample's per-token rewards: the environment's turn rewards if enabled, otherwise all NaN."""
        if self.config.turn_rewards:
            return [compute_turn_rewards(sample) for sample in group]
        return [np.full(len(sample.written), np.nan) for sample in group]

    def gold_metrics(self, folder: Path, number: int, examples: Sequence[Example]) -> dict[str, float]:
        """Return metrics of the gold judge's scores, if it is due in rollout `number`."""
        if self.judges.gold is None or (number - 1) % self.config.gold_every:
            return {}
        gold_scored = self.ask(folder / "scores-gold.jsonl", examples, self.judges.gold)
        gold = np.stack([get_score_array(example) for example in gold_scored])
        scores = np.stack([get_score_array(example) for example in examples])
        return monitor.compute_score_metrics(gold, "gold") | monitor.compute_gold_correlation(scores, gold)

    def tensors(
        self,
        records: Sequence[TokenizedRecord],
        greedy: GreedyBaseline | None,
        coefficients: Mapping[str, float],
        moments: RunningMoments,
    ) -> tuple[RolloutTensors, dict[str, float]]:
        """Assemble the inputs of the advantage estimator, with the final scores.

        With `normalise: running`, the updated moments of all scores so far are returned as metrics.
        """
        parts = {}
        for part in self._shared_parts:
            parts[part] = np.stack([record.ratings[part] for record in records])
        combined = self.combined(np.stack([record.scores for record in records]), parts, coefficients.get("cost", 0.0))
        running = self.config.method.normalise == "running"
        metrics = {}
        if running:
            moments = update_moments(moments, combined)
            metrics = dict(zip(("scores_seen", "scores_mean", "scores_squares"), moments, strict=True))

        def scale(scores: Tensor) -> Tensor:
            return normalize_scores(scores, moments) if running else scores

        def optional(name: str) -> Tensor | None:
            if name in records[0].token_values:
                return pad_token_values(records, name)
            return None

        finished = torch.tensor([record.finished for record in records])
        lengths = torch.tensor([get_longest_turn_lengths(record) for record in records])
        scores, weights = self.final(scale(combined), finished, lengths)
        rewards = pad_token_values(records, "segment_rewards")
        mask = build_token_mask(records)
        old_logprobs = optional("old_logprobs")
        if old_logprobs is None:
            old_logprobs = pad_token_values(records, "sampler_logprobs")
        greedy_scores = None
        if greedy is not None:
            greedy_scores = self.final(scale(greedy[0]), *greedy[1:])[0].squeeze(1)
        tensors = RolloutTensors(
            scores=scores,
            weights=weights,
            mask=mask,
            dense_rewards=rewards.nan_to_num(),
            segment_ends=mask & ~rewards.isnan(),
            old_logprobs=old_logprobs,
            reference_logprobs=optional("reference_logprobs"),
            values=optional("values"),
            teacher_logprobs=optional("teacher_logprobs"),
            taught=optional("taught"),
            greedy_scores=greedy_scores,
        )
        return tensors, metrics

    def _add_segment_rewards(
        self,
        path: Path,
        judge: LoadedJudge,
        config: DenseConfig,
        records: Sequence[Example],
        samples: Sequence[Sequence[Sample]],
        rewards: list[list[np.ndarray]],
    ) -> None:
        """Add one judge's segment rewards to `rewards`, which has one array per response."""
        decoded = []
        for group in samples:
            decoded.append(
                [decode_with_offsets(sample.ids, self.tokenizer.decode, sample.text_end) for sample in group]
            )
        if (
            isinstance(judge.judge, DecoderRewardJudge) and judge.judge.per
        ):  # a process reward model scores all steps at once
            per = judge.judge.per
            for g, record in enumerate(self.ask(path, records, judge)):
                texts, offsets = zip(*decoded[g], strict=True)
                ends = [find_segment_ends(text, per) for text in texts]  # an empty response has none, but one score
                step_scores = [
                    response.meta["step_scores"][: len(positions)]
                    for response, positions in zip(record.responses, ends, strict=True)
                ]
                self._add(rewards[g], compute_segment_rewards(np.concatenate(step_scores), ends, offsets, config))
            return
        segmented = []
        for record, group_decoded in zip(records, decoded, strict=True):
            segmented.append(split_into_segments(record, [text for text, _ in group_decoded], config))
        with_text = [g for g, (record, _) in enumerate(segmented) if record.responses]
        scored = self.ask(path, [segmented[g][0] for g in with_text], judge)
        for g, scores in zip(with_text, map(get_score_array, scored), strict=True):
            group_offsets = [offsets for _, offsets in decoded[g]]
            self._add(rewards[g], compute_segment_rewards(scores, segmented[g][1], group_offsets, config))

    @staticmethod
    def _add(rewards: list[np.ndarray], more: Sequence[np.ndarray]) -> None:
        """Add rewards of segments to those of other judges, response by response."""
        for n, new in enumerate(more):
            rewards[n] = np.where(np.isnan(new), rewards[n], np.nan_to_num(rewards[n]) + new)

    def combined(self, scores: np.ndarray, parts: Mapping[str, np.ndarray], cost_weight: float = 0.0) -> Tensor:
        """Combine the judge's parts into [G, N] scores, NaN where no part has a score or the cost is unknown.

        `normalise_parts` standardizes each part first. With a constraint, the score is (reward - c * cost) / (1 + c).
        """
        constraint = self.config.constraint
        if not self.config.normalise_parts and constraint is None:
            return torch.from_numpy(scores)
        weights = {name: self.config.judge.weights.get(name, 1.0) for name in parts}
        if constraint is not None:
            weights[constraint.part] = -cost_weight
        if self.config.normalise_parts:
            scaled = {name: _standardize(values) for name, values in parts.items()}
        else:
            scaled = dict(parts)
        terms = [weights[name] * np.nan_to_num(values) for name, values in scaled.items()]
        total = np.sum(terms, axis=0) / (1 + cost_weight)
        required = () if constraint is None else (constraint.part,)
        unknown = unscorable_mask(parts, self.config.judge.weights, required)
        return torch.from_numpy(np.where(unknown, np.nan, total))

    def final(self, scores: Tensor, finished: Tensor, lengths: Tensor) -> tuple[Tensor, Tensor]:
        """Apply reward clipping and the missing-EOS and overlong penalties. Return [G, N] scores and loss weights.

        A response without a score has weight 0.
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


def get_score_array(record: Example) -> np.ndarray:
    """Return the [N] scores of a record's responses, NaN for those without one."""
    return np.array([np.nan if r.score is None else r.score for r in record.responses], dtype=np.float64)


def _standardize(values: np.ndarray) -> np.ndarray:
    """Scale the values to mean 0 and standard deviation 1, ignoring NaN."""
    known = values[~np.isnan(values)]
    if len(known) <= 1:
        return values * 0
    scaled: np.ndarray = (values - known.mean()) / (known.std(ddof=1) + 1e-4)
    return scaled


# --- `normalise: running` ---

RunningMoments = tuple[float, float, float]
"""Count, mean and sum of squared deviations of all scores so far."""


def update_moments(moments: RunningMoments, scores: Tensor) -> RunningMoments:
    """Update the running moments with more scores (Chan et al., 1979)."""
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


def normalize_scores(scores: Tensor, moments: RunningMoments) -> Tensor:
    """Standardize the scores by the running mean and standard deviation."""
    count, mean, squares = moments
    return (scores - mean) / (squares / max(count - 1, 1) + VARIANCE_FLOOR) ** 0.5


def compute_turn_rewards(sample: Sample) -> np.ndarray:
    """Return [T] rewards, with each turn's reward on its last token and NaN elsewhere.

    The response's score, which goes on the last token, is the sum of all rewards. So the rewards of earlier
    turns are subtracted there.
    """
    assert sample.dialogue is not None
    ends = np.cumsum([end - start for start, end in sample.dialogue.turns]) - 1
    rewards = np.full(len(sample.written), np.nan)
    rewards[ends] = np.array(sample.dialogue.rewards, dtype=np.float64)  # NaN for a turn without a reward
    rewards[-1] = -np.nansum(rewards[:-1])
    return rewards


def decode_with_offsets(
    ids: Sequence[int], decode: Callable[[Sequence[int]], str], text_end: int | None = None
) -> tuple[str, list[tuple[int, int]]]:
    """Return the decoded text up to `text_end`, and each token's character span, which is empty if it has no text."""
    offsets = []
    start = 0
    for count in range(1, len(ids) + 1):
        end = max(start, len(decode(ids[:count])))
        offsets.append((start, end))
        start = end
    return decode(ids)[:text_end], offsets


def split_into_segments(record: Example, texts: Sequence[str], config: DenseConfig) -> tuple[Example, list[list[int]]]:
    """Return the record with one response per segment, as the judge sees it, and each response's segment ends."""
    ends = [find_segment_ends(text, config.per) for text in texts]
    responses = []
    for response, text, positions in zip(record.responses, texts, ends, strict=True):
        starts = [0, *positions][: len(positions)] if config.of == "segment" else [0] * len(positions)
        for start, end in zip(starts, positions, strict=True):
            responses.append(replace(response, text=text[start:end].strip(), finished=True, score=None, meta={}))
    return replace(record, responses=tuple(responses)), ends


def compute_segment_rewards(
    scores: np.ndarray, ends: Sequence[Sequence[int]], offsets: Sequence[Sequence[tuple[int, int]]], config: DenseConfig
) -> list[np.ndarray]:
    """Turn the concatenated `scores` of all segments into one array of per-token rewards for each response.

    Tokens that end no segment are NaN. A segment with a NaN score has no reward, and `gain` compares the next one with
    the last known score.
    """
    all_rewards = []
    start = 0
    for positions, tokens in zip(ends, offsets, strict=True):
        values = scores[start : start + len(positions)]
        start += len(positions)
        known = ~np.isnan(values)
        values = values[known] - config.baseline
        known_positions = [position for position, is_known in zip(positions, known, strict=True) if is_known]
        if config.of == "gain":
            values = np.diff(values, prepend=0.0)
        rewards = np.full(len(tokens), np.nan)
        for token, value in zip(segment_end(known_positions, tokens), values, strict=True):
            rewards[token] = np.nan_to_num(rewards[token]) + config.weight * value
        all_rewards.append(rewards)
    return all_rewards
