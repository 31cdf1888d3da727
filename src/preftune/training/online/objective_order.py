"""The order of prompts in a run with several objectives. It depends only on the settings, so resuming is exact."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from preftune.config.online import OnlineConfig
from preftune.data.packing.order import DataCursor, epoch_permutation
from preftune.data.records import Example
from preftune.language import listed, t
from preftune.training.online.objectives import Objective
from preftune.training.online.phase import PromptOrder


@dataclass(frozen=True)
class ObjectiveOrder(PromptOrder):
    """Interleaves the objectives evenly. An epoch is one pass over the main one, and has `count` prompts in all.

    Each objective goes through its own prompts, reshuffled for every pass, regardless of where epochs end.
    """

    members: Sequence[Sequence[int]] = ()
    """The indices of each objective's prompts."""
    quotas: Sequence[int] = ()
    """Each objective's number of prompts in an epoch."""

    def next(self, start: DataCursor, wanted: int) -> list[int]:
        """Return the next `wanted` prompts from `start`, or as many as remain in the run's epochs."""
        first = start.epoch * self.count + start.taken
        permutations: dict[tuple[int, int], np.ndarray] = {}
        prompts = []
        for position in range(first, min(first + wanted, self.count * self.config.epochs)):
            epoch, slot = divmod(position, self.count)
            owner, earlier = self._slots[slot]
            members = self.members[owner]
            cycle, place = divmod(epoch * self.quotas[owner] + earlier, len(members))
            if (owner, cycle) not in permutations:
                permutations[owner, cycle] = epoch_permutation(len(members), self.config.seed + owner, cycle)
            prompts.append(members[permutations[owner, cycle][place]])
        return prompts

    def count_passes(self, cursor: DataCursor) -> list[float]:
        """Return how many passes over its prompts each objective has made before `cursor`."""
        taken = np.bincount(self._owners[: cursor.taken], minlength=len(self.quotas))
        sizes = np.array([len(members) for members in self.members])
        return list(((cursor.epoch * np.array(self.quotas) + taken) / sizes).tolist())

    @cached_property
    def _slots(self) -> list[tuple[int, int]]:
        """For each prompt of an epoch: its objective, and how many of that objective precede it."""
        slots = [(owner, number) for owner, quota in enumerate(self.quotas) for number in range(quota)]
        return sorted(slots, key=lambda slot: (slot[1] + 0.5) / self.quotas[slot[0]])

    @cached_property
    def _owners(self) -> np.ndarray:
        return np.array([owner for owner, _ in self._slots])


def make_prompt_order(prompts: Sequence[Example], config: OnlineConfig, objectives: Sequence[Objective]) -> PromptOrder:
    """Return the run's order. `objectives` is empty, or begins with the main one."""
    if not objectives:
        return PromptOrder(len(prompts), config)
    members = [objective.find_rows(prompts) for objective in objectives]
    quotas = _compute_quotas(len(members[0]), objectives)
    return ObjectiveOrder(sum(quotas), config, members, quotas)


def describe_objectives(prompts: Sequence[Example], objectives: Sequence[Objective]) -> str:
    """Say which share each objective gets, and how often its prompts are used."""
    sizes = [len(objective.find_rows(prompts)) for objective in objectives]
    parts = [
        t("{name} {share:.0%} ({n:,} prompts, {passes:.2g} passes per epoch)", one.name, one.share, size, quota / size)
        for one, size, quota in zip(objectives, sizes, _compute_quotas(sizes[0], objectives), strict=True)
    ]
    return t("Objectives: {objectives}.", listed(parts, "; "))


def _compute_quotas(main_prompts: int, objectives: Sequence[Objective]) -> list[int]:
    return [max(1, round(main_prompts * objective.share / objectives[0].share)) for objective in objectives]
