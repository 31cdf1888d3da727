"""The objectives of an online run: read each one's prompts, and tell which objective a prompt belongs to."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial

from preftune.config.objectives import MAIN_OBJECTIVE
from preftune.config.online import OnlineConfig
from preftune.data.held_out import Splits, describe_leaks, read_splits
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.records import Example
from preftune.judges.judge import LoadedJudge
from preftune.runs.resume import ResumeState
from preftune.training.setup import drop_prompts_without_answers
from preftune.training.verifier_check import is_read_by_judge


@dataclass(frozen=True)
class Objective:
    """One kind of prompts, with its judge."""

    name: str
    config: OnlineConfig
    """The run's config, as it would be if this were its only objective."""
    judge: LoadedJudge
    prompt_ids: frozenset[str]
    """Of its training and held-out prompts. No id belongs to two objectives."""
    share: float = 1.0
    expects_refusals: bool = False

    @property
    def is_main(self) -> bool:
        """Whether these are the run's own `data` and `judge`."""
        return self.name == MAIN_OBJECTIVE

    def find_rows(self, examples: Sequence[Example]) -> list[int]:
        """Return the indices of the records that belong to this objective."""
        return [index for index, example in enumerate(examples) if example.id in self.prompt_ids]

    def select(self, examples: Sequence[Example]) -> list[Example]:
        """Return the records that belong to this objective."""
        return [examples[index] for index in self.find_rows(examples)]


def isolate_objective(config: OnlineConfig, name: str) -> OnlineConfig:
    """Return the config of a run that has only this objective, for the code that reads data and opens judges."""
    own = config.objectives[name]
    return config.model_copy(
        update={"data": own.data, "eval_data": own.eval_data, "judge": own.judge, "gold": None, "objectives": {}}
    )


def read_objective_prompts(
    config: OnlineConfig, tokenizer: ChatTokenizer, resume: ResumeState, *, images: bool
) -> tuple[Splits, list[Example], list[Example], list[str]]:
    """Return the files of an isolated objective, its usable training and held-out prompts, and notices."""
    reads = partial(is_read_by_judge, config)
    splits = read_splits(config, prompts=True, every_row=config.every_row, images=images, reads=reads, resume=resume)
    notices = [*splits.notices, *describe_leaks(splits, config.model)]
    usable = []
    for dataset, section in ((splits.train, config.data), (splits.held_out, config.eval_data or config.data)):
        prompts: list[Example] = []
        if dataset is not None:
            prompts, refused = tokenizer.readable(dataset.examples, section.on_error)
            prompts, unanswered = drop_prompts_without_answers(prompts, config, section.on_error)
            notices += [*refused, *unanswered]
        usable.append(prompts)
    return splits, usable[0], usable[1], notices


def add_objective_to_ids(examples: Sequence[Example], name: str) -> list[Example]:
    """Give the records ids of their own, because two objectives may have the same prompt."""
    return [replace(example, id=f"{name}/{example.id}") for example in examples]
