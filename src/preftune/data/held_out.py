"""The train/validation split of a run, and contamination (leakage) checks against what a model was trained on.

The hash of a record's normalized first user turn (`prompt_groups`) decides its side, regardless of seed and file order.
Runs, models and feedback projects of earlier releases keep their `SplitRule`. Each run records the prompts that it
trains on, and its model carries that record along.
"""

from __future__ import annotations

import base64
import glob
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Literal

from preftune.config.compat import fill_legacy_defaults
from preftune.config.run import DataConfig, RunConfig
from preftune.data.dataset import Dataset, ReadAs, concatenate_datasets
from preftune.data.formats import reader
from preftune.data.formats.files import list_unread_files
from preftune.data.formats.identity import prompt_key, split_by_prompt
from preftune.data.formats.legacy import LEGACY_REVISION, REVISION
from preftune.data.lineage import parse_id_ranges
from preftune.data.near_duplicates import find_near_duplicates
from preftune.data.prompt_groups import find_questions, first_question
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.language import listed, t
from preftune.runs.directory import FINAL
from preftune.runs.manifest import RunManifest, SplitRule, read_manifest
from preftune.runs.model_card import is_trained_by_preftune
from preftune.runs.resume import ResumeState
from preftune.utils.durable import write_atomically

HELD_OUT = "held-out"
"""The value that selects a run's held-out prompts where a file of prompts is expected."""
DEFAULT_HELD_OUT_SHARE = 0.2
"""The share that the web app holds out."""
TRAINED_ON_FILE = "trained_on.json"
"""File in the folders of a run and its model, with short hashes of the prompts that the model was trained on."""
DEFAULT_RULE: SplitRule = "first_turn"
_KEY_DIGITS = 12


def is_held_out(key: str, share: float = DEFAULT_HELD_OUT_SHARE) -> bool:
    """Return whether the prompt with this key from `split_keys` is held out when `share` of all prompts is.

    A larger share holds out a superset. A fifth holds out the keys divisible by 5, as the app has always done.
    """
    quotient, remainder = divmod(int(key, 16), 5)
    return (remainder + 5 * quotient / 2**64) / 5 < share


def split_keys(examples: Sequence[Example], rule: SplitRule = DEFAULT_RULE) -> list[str]:
    """Return a key for each record. Records with the same key are on the same side of every split."""
    if rule == "first_turn":
        keys = [question.key for question in find_questions(examples)]
        if len(set(keys)) > 1:
            return keys
    return [prompt_key(example) for example in examples]


def split_examples(
    examples: Iterable[Example], share: float, rule: SplitRule = DEFAULT_RULE
) -> tuple[list[Example], list[Example]]:
    """Split into (training, held-out) records. About `share` of the prompts is held out, with at least one per side."""
    examples = list(examples)
    if isinstance(rule, int):
        return split_by_prompt(examples, share, rule)
    keys = split_keys(examples, rule)
    groups = set(keys)
    if not 0 < share < 1 or len(groups) < 2:
        return split_by_prompt(examples, share, 0)  # raises the error for either case
    held_out_keys = {key for key in groups if is_held_out(key, share)} or {min(groups)}
    if held_out_keys == groups:
        held_out_keys.remove(max(groups))
    train = []
    held_out = []
    for example, key in zip(examples, keys, strict=True):
        if key in held_out_keys:
            held_out.append(example)
        else:
            train.append(example)
    return train, held_out


def split_with_seed(examples: Sequence[Example], share: float, seed: int) -> tuple[list[Example], list[Example]]:
    """Like `split`, but hold out exactly `share` of the groups, chosen by `seed`. Adding records can move others."""
    keys = split_keys(examples)
    # A group is named after its first prompt key, so data without variants is split exactly as by `split_by_prompt`.
    names: dict[str, str] = {}
    for name, key in sorted(zip(map(prompt_key, examples), keys, strict=True)):
        names.setdefault(key, name)
    name_by_record = {id(example): names[key] for example, key in zip(examples, keys, strict=True)}
    return split_by_prompt(examples, share, seed, lambda example: name_by_record[id(example)])


def recorded_split_rule(run: RunManifest) -> SplitRule:
    """Return the rule with which a run began."""
    if run.split is not None:
        return run.split
    return int(run.config["seed"]) if run.rules == 1 else "prompt"


def choose_split_rule(config: RunConfig, resume: ResumeState | None = None) -> SplitRule:
    """Return the split rule of a run.

    A resumed run keeps its rule. A new run takes that of its sweep, to stay comparable with the other runs, or that of
    its starting model, which another rule would evaluate on prompts that it was trained on.
    """
    resume = resume or ResumeState.read(config)
    if resume.manifest is not None:
        return recorded_split_rule(resume.manifest)
    if config.eval_data is not None or not config.eval_fraction:
        return DEFAULT_RULE
    if sibling := _find_sweep_sibling(config):
        return config.seed if sibling.rules == 1 else recorded_split_rule(sibling)
    start = read_trained_on(Path(config.model))
    if start is None or start.rule is None:
        return DEFAULT_RULE
    return start.rule


def _find_sweep_sibling(config: RunConfig) -> RunManifest | None:
    """Return another run of the same sweep: one on the same data in a sibling folder named `setting-value`."""
    output = Path(config.output)
    setting = output.name.partition("-")[0]
    if setting.partition(".")[0] not in type(config).model_fields:
        return None
    for folder in sorted(output.parent.glob(f"{glob.escape(setting)}-*")):
        run = None
        with suppress(UserError):  # a file of another program
            run = read_manifest(folder)
        if run and folder != output and run.config.get("data", {}).get("path") == list(config.data.path):
            return run
    return None


@dataclass(frozen=True)
class Splits:
    """Training records, held-out records if there are any, and notices about how they were chosen."""

    train: Dataset
    held_out: Dataset | None
    notices: list[str]

    @property
    def hashes(self) -> dict[str, str]:
        """SHA-256 of all data by path."""
        hashes = dict(self.train.hashes)
        if self.held_out:
            hashes.update(self.held_out.hashes)
        return hashes

    @property
    def read_as(self) -> dict[str, ReadAs]:
        """How each file was read."""
        read_as = dict(self.train.read_as)
        if self.held_out:
            read_as.update(self.held_out.read_as)
        return read_as


def read_splits(
    config: RunConfig,
    *,
    prompts: bool = False,
    every_row: bool = False,
    images: bool = False,
    reads: Callable[[str], bool] = lambda column: False,
    resume: ResumeState | None = None,
) -> Splits:
    """Read both splits of a run: from `data` and `eval_data`, or by holding out prompts of `data`.

    `prompts` omits the responses. `images` means that the run accepts images, and `reads` selects the columns that it
    uses unchanged. A resumed run reads its files as it originally did, unless the user sets other columns or another
    format.
    """
    resume = resume or ResumeState.read(config)
    manifest = resume.manifest
    if config.facts and config.data.template == "none":
        raise UserError(
            "retrieved passages go into a system turn, but data.template=none has no turns",
            where="facts",
            fix="Leave one of them out.",
        )
    read_sets = partial(
        _read_sets,
        prompts=prompts,
        every_row=every_row,
        images=images,
        facts=config.facts,
        recorded_hashes=manifest.data if manifest else None,
        revision=_find_reader_revision(manifest),
    )
    sets = read_sets(config.data, read_as=_recorded_read_as(manifest, config, "data"))
    held_out = None
    notices: list[str] = []
    if config.eval_data is not None:
        held_out_sets = read_sets(config.eval_data, read_as=_recorded_read_as(manifest, config, "eval_data"))
        held_out, notices = _mix_datasets(held_out_sets, config.eval_data, "Held-out records")
    elif config.eval_fraction:
        rule = choose_split_rule(config, resume)
        sets, held_out = _hold_out(sets, config.eval_fraction, rule)
        if manifest is None and rule != DEFAULT_RULE:
            text = (
                "Prompts are held out by their exact text, "
                "as in the earlier release that trained the starting model or began the sweep."
            )
            notices.append(t(text))
    train, train_notices = _mix_datasets(sets, config.data, "Records")
    account = train.account.reading(reads)
    train_notices = [*account.lines(), *train_notices]
    if held_out:
        held_out_account = held_out.account.reading(reads)
        if str(held_out_account) != str(account):
            train_notices += [t("Held-out data: {line}", line) for line in held_out_account.lines()]
    notices += _describe_excluded_files(config.data.path)
    if held_out and config.eval_limit and len(held_out.examples) > config.eval_limit:
        text = "Evaluations use {n:,} of {all:,} held-out records; eval_limit=null uses all."
        notices.append(t(text, config.eval_limit, len(held_out.examples)))
        held_out = replace(held_out, examples=_subsample_evenly(held_out.examples, config.eval_limit))
    return Splits(train, held_out, train_notices + notices)


def _hold_out(sets: Sequence[Dataset], share: float, rule: SplitRule) -> tuple[list[Dataset], Dataset]:
    """Split all datasets jointly. Return each without its held-out records, and those records as one dataset."""
    _, examples = split_examples([example for dataset in sets for example in dataset.examples], share, rule)
    held_out = Dataset(tuple(examples), concatenate_datasets(sets).format)
    held_out_ids = {id(example) for example in examples}
    remaining = []
    for dataset in sets:
        kept = tuple(example for example in dataset.examples if id(example) not in held_out_ids)
        remaining.append(replace(dataset, examples=kept))
    return remaining, held_out


def _describe_excluded_files(paths: Sequence[str]) -> list[str]:
    """Return a notice for each path with files that are not trained on because their names mark another split."""
    notices = []
    for path in paths:
        files = list_unread_files(path)
        if not files:
            continue
        names = ", ".join(files[:3])
        if len(files) > 3:
            names += t(" and {n} more", len(files) - 3)
        text = "Not for training, by their names: {names}. To use them, name them or their split (data={path}:test)."
        notices.append(t(text, names, path))
    return notices


def describe_leaks(splits: Splits, model: str) -> list[str]:
    """Return warnings about held-out prompts that the run or its starting `model` saw in the same or a similar form."""
    if splits.held_out is None:
        return []
    train_keys = {prompt_key(example) for example in splits.train.examples}
    held_out = {prompt_key(example): example for example in splits.held_out.examples}
    lines = []
    if repeated := len(train_keys & held_out.keys()):
        text = (
            "{n:,} of {all:,} held-out prompts are also in the training data: evaluations say less about new prompts."
        )
        lines.append(t(text, repeated, len(held_out)))
    others = [example for key, example in held_out.items() if key not in train_keys]
    lines += describe_near_duplicates(splits.train.examples, others)
    start = read_trained_on(Path(model)) or TrainingPrompts()
    if seen := sum(example in start for example in held_out.values()):
        lines.append(t("The starting model was trained on {n:,} of {all:,} held-out prompts.", seen, len(held_out)))
    return lines


def describe_near_duplicates(train: Sequence[Example], held_out: Sequence[Example]) -> list[str]:
    """Return warnings about held-out prompts that have a near-duplicate, or their opening, in the training data."""
    report = find_near_duplicates(train, list({prompt_key(example): example for example in held_out}.values()))
    lines = []
    if report.pairs:
        example, twin = report.pairs[0]
        text = (
            "Near-duplicates: {n:,} of {all:,} held-out prompts checked closely resemble a training prompt, such as "
            "{first} and {second}. Results on them may be too optimistic."
        )
        lines.append(t(text, len(report.pairs), report.checked, _locate(example), _locate(twin)))
    if report.with_common_opening:
        text = (
            "{n:,} of {all:,} held-out prompts checked share a common first turn with many others; "
            "only the rest of them is new."
        )
        lines.append(t(text, report.with_common_opening, report.checked))
    return lines


def _locate(example: Example) -> str:
    """Return the record's file and line, or the start of its question if it is from no file."""
    return example.where or repr(first_question(example).text[:60])


def _find_reader_revision(run: RunManifest | None) -> int:
    """Return the readers' revision for a run. A run of an earlier release may not have stored how it read its files."""
    predates_revisions = run is not None and run.split is None and not run.read_as
    return LEGACY_REVISION if predates_revisions else REVISION


def _recorded_read_as(
    run: RunManifest | None, config: RunConfig, section: Literal["data", "eval_data"]
) -> Mapping[str, ReadAs]:
    """Return how a resumed run originally read a data section's files; empty if its columns or format changed."""
    if run is None:
        return {}
    original = run.config.get(section)
    current = getattr(config, section).model_dump(mode="json")
    if original and all(original.get(name) == current[name] for name in ("format", "columns")):
        return run.read_as
    return {}


def read_data_section(config: DataConfig, **how: Any) -> Dataset:
    """Read the records of a data section. `how` takes the flags of `read_splits`, and `recorded_hashes`."""
    return _mix_datasets(_read_sets(config, **how), config, "")[0]


def _read_sets(config: DataConfig, **how: Any) -> list[Dataset]:
    """Read one dataset per path if the paths have weights, otherwise one for all. `how` goes to the reader."""
    paths = [[path] for path in config.path] if config.weights else [list(config.path)]
    options: dict[str, Any] = {
        "format": config.format,
        "on_error": config.on_error,
        "limit": config.limit,
        "columns": config.columns,
    }
    return [reader.read(group, **options, **how) for group in paths]


def _mix_datasets(sets: Sequence[Dataset], config: DataConfig, name: str) -> tuple[Dataset, list[str]]:
    """Mix the datasets in the proportions of their weights. Return the mixture, and a notice with the counts."""
    if config.weights is None:
        return sets[0], []
    sizes = [len(dataset.examples) for dataset in sets]
    counts = compute_mixture_counts(sizes, config.weights, config.limit)
    parts = [t("{n:,} of {all:,} from {path}", *values) for values in zip(counts, sizes, config.path, strict=True)]
    numbers = t("{name} by data.weights: {parts}.", t(name), listed(parts))
    if not all(counts):
        what = t("a data set has too few records for its weight. {numbers}", numbers)
        raise UserError(what, where="data.weights", fix="Change the weights, or leave this data set out.")
    parts_used = [
        replace(dataset, examples=_subsample_evenly(dataset.examples, count))
        for dataset, count in zip(sets, counts, strict=True)
    ]
    return concatenate_datasets(parts_used), [numbers]


def compute_mixture_counts(sizes: Sequence[int], weights: Sequence[float], limit: int | None = None) -> list[int]:
    """Return how many records of each dataset to use: the most that fit the weights without repeats, up to `limit`."""
    total = min(size * sum(weights) / weight for size, weight in zip(sizes, weights, strict=True))
    if limit is not None:
        total = min(total, limit)
    return [int(total * weight / sum(weights) + 1e-6) for weight in weights]


def _subsample_evenly(examples: Sequence[Example], count: int) -> tuple[Example, ...]:
    """Return `count` evenly spaced records, because files are often sorted."""
    return tuple(examples[n * len(examples) // count] for n in range(count))


# --- what a model was trained on ---


def fingerprint_split(run: RunManifest) -> str:
    """Return a fingerprint of what determines a run's held-out records: its settings and its files' content."""
    if run.config.get("eval_data"):
        section = "eval_data"
        share = None
    else:
        section = "data"
        share = run.config.get("eval_fraction")
    files = [sha for names, sha in sorted(run.data.items()) if {*names.split(", ")} <= {*run.config[section]["path"]}]
    return json.dumps(
        [run.config[section], share, share and recorded_split_rule(run), run.config.get("eval_limit"), files],
        sort_keys=True,
    )


@dataclass(frozen=True)
class TrainingPrompts:
    """The prompts that a model was trained on, in all runs that led to it."""

    keys: frozenset[str] = frozenset()
    known: bool = True
    """Whether `keys` is complete."""
    rule: SplitRule | None = None
    """The split rule of its last run, or None if that is unknown."""
    questions: frozenset[str] = frozenset()
    """Keys of the normalised first user turns. Releases until c55b97f5 did not record them."""

    @classmethod
    def of(cls, examples: Iterable[Example], start: str = "", rule: SplitRule = DEFAULT_RULE) -> TrainingPrompts:
        """Combine the prompts of these records with those that the starting model `start` was trained on."""
        examples = list(examples)
        keys = {prompt_key(example)[:_KEY_DIGITS] for example in examples}
        questions = {
            question.key[:_KEY_DIGITS] for question in find_questions(examples) if not question.after_common_opening
        }
        return cls(frozenset(keys), questions=frozenset(questions)).add_start(start, rule)

    def add_start(self, start: str, rule: SplitRule) -> TrainingPrompts:
        """Return these prompts of a run with this split rule, and those that its starting model was trained on."""
        before = read_trained_on(Path(start)) if start else None
        if before is None:
            return replace(self, rule=rule)
        return TrainingPrompts(before.keys | self.keys, before.known, rule, before.questions | self.questions)

    def has_variant_of(self, example: Example) -> bool:
        """Return whether the model was trained on the record's first question, but not on its exact prompt."""
        return example not in self and first_question(example).key[:_KEY_DIGITS] in self.questions

    def __contains__(self, example: Example) -> bool:
        return prompt_key(example)[:_KEY_DIGITS] in self.keys

    def write(self, folder: Path) -> None:
        """Write the prompts' hashes to `folder`, where `read_trained_on` finds them."""
        write_atomically(folder / TRAINED_ON_FILE, json.dumps(self.to_json()).encode())

    def to_json(self) -> dict[str, Any]:
        """Return the content of `TRAINED_ON_FILE`."""
        return {
            "format": 1,
            "known": self.known,
            "prompts": _encode_keys(self.keys),
            "split": self.rule,
            "questions": _encode_keys(self.questions),
        }

    @classmethod
    def read(cls, file: Path) -> TrainingPrompts:
        """Read a file that `write` produced, in this or an earlier release."""
        return cls.from_json(json.loads(file.read_text()))

    @classmethod
    def from_json(cls, content: Mapping[str, Any]) -> TrainingPrompts:
        """Restore the prompts from the result of `to_json`."""
        questions = _decode_keys(content.get("questions", ""))
        return cls(_decode_keys(content["prompts"]), content["known"], content.get("split", "prompt"), questions)


def _encode_keys(keys: Iterable[str]) -> str:
    return base64.b64encode(bytes.fromhex("".join(sorted(keys)))).decode()


def _decode_keys(encoded: str) -> frozenset[str]:
    digits = base64.b64decode(encoded).hex()
    return frozenset(digits[start : start + _KEY_DIGITS] for start in range(0, len(digits), _KEY_DIGITS))


def copy_trained_on(model: Path, folder: Path) -> None:
    """Copy the record of a model's training prompts to another `folder` that holds the model."""
    trained = read_trained_on(model)
    if trained is not None:
        trained.write(folder)


def read_trained_on(model: Path) -> TrainingPrompts | None:
    """Return the prompts that the model in this folder or file was trained on, or None if Preftune did not train it."""
    place = model.expanduser().absolute()
    if not place.is_dir() and place.suffix != ".gguf":  # a remote model, or a file of answers
        return None
    for folder in (place, *place.parents[:2]):
        run = None
        with suppress(UserError):  # a file of another program
            run = read_manifest(folder)
        if run and Path(run.config.get("model", "none")).expanduser().absolute() == place:
            continue  # this is the run's starting model, not its result
        file = folder / TRAINED_ON_FILE
        if file.is_file():
            return TrainingPrompts.read(file)
        if run:
            return _reconstruct_trained_on(run)
    return TrainingPrompts(known=False) if is_trained_by_preftune(place) else None


def _reconstruct_trained_on(run: RunManifest) -> TrainingPrompts:
    """Reconstruct the training prompts of a run of a release until 82972ff. They are unknown if its data changed."""
    rule = recorded_split_rule(run)
    try:
        datasets = _read_full_section(run, "data")
    except (UserError, ValueError):  # also for other kinds of data, such as that of image models
        return TrainingPrompts(known=False, rule=rule)
    for dataset in datasets:
        for name, sha in dataset.hashes.items():
            if run.data.get(name, sha) != sha and "feedback:" not in name:
                return TrainingPrompts(known=False, rule=rule)
    examples = [example for dataset in datasets for example in dataset.examples]
    if run.judgements:  # these identify what it was trained on, even if the project has more annotations now
        examples = [example for example in examples if _was_trained_on(example, run)]
    elif not run.config.get("eval_data") and run.config.get("eval_fraction"):
        examples, _ = split_examples(examples, run.config["eval_fraction"], rule)
    return TrainingPrompts.of(examples, run.config["model"], rule)


def _was_trained_on(example: Example, run: RunManifest) -> bool:
    """Return whether the run trained on this record, or may have because it is not from a feedback project."""
    known = run.judgements.get(str(example.meta.get("project")))
    return "project" not in example.meta or bool(parse_id_ranges(known or "") & set(example.meta.get("judgements", ())))


def _read_full_section(run: RunManifest, section: str) -> list[Dataset]:
    """Read all records of a run's data section, including those that its weights exclude."""
    config = DataConfig.model_validate(fill_legacy_defaults(DataConfig, run.config[section]))
    return _read_sets(
        config, prompts="rollout" in run.config, images=True, read_as=run.read_as, revision=_find_reader_revision(run)
    )


@dataclass(frozen=True)
class UnseenRecords:
    """A run's starting and final model, and its records split by whether it was trained on them."""

    before: str
    after: str
    held_out: tuple[Example, ...]
    learned: tuple[Example, ...]
    trained: TrainingPrompts

    def questions(self, examples: Sequence[Example] | None = None) -> list[Example]:
        """Return the `examples` (by default the held-out ones) that the model was not trained on, each prompt once."""
        candidates = examples or self.held_out
        return list({prompt_key(example): example for example in candidates if example not in self.trained}.values())


def find_unseen_records(folder: Path) -> UnseenRecords:
    """Find the records that the run in this folder did not train on, including later rows with new prompts.

    Raises UserError if the run has no final model, or if its training prompts are unknown.
    """
    run = read_manifest(folder)
    trained = read_trained_on(folder)
    if run is None or trained is None or not (folder / FINAL).is_dir():
        raise UserError(
            "there is no finished run here", where=str(folder), fix="Give the folder of a run that is finished."
        )
    if not trained.known:
        what = "the data has changed since this run, so it is not known what the model was trained on"
        raise UserError(what, where=str(folder), fix="Give two models and --prompts.")
    sections = ("data", "eval_data") if run.config.get("eval_data") else ("data",)
    examples: list[Example] = []
    for section in sections:
        for dataset in _read_full_section(run, section):
            examples += dataset.examples
    held_out = []
    learned = []
    for example in examples:
        if example in trained:
            learned.append(example)
        else:
            held_out.append(example)
    return UnseenRecords(str(run.config["model"]), str(folder / FINAL), tuple(held_out), tuple(learned), trained)


def select_evaluation_records(
    examples: Sequence[Example], model: str, share: float | None, seed: int
) -> tuple[list[Example], list[str]]:
    """Return the records on which to evaluate a model, and contamination warnings.

    With `share`, only records are kept that the split holds out and that the model was never trained on.
    """
    if share is None:
        return list(examples), describe_contamination(examples, model)
    trained = read_trained_on(Path(model)) or TrainingPrompts(rule=DEFAULT_RULE)
    rule = trained.rule
    if rule is None or (isinstance(rule, int) and seed):  # releases until 82972ff split by the seed of the command
        rule = seed
    held_out = [example for example in split_examples(examples, share, rule)[1] if example not in trained]
    if not held_out:
        raise UserError("the model was trained on all of these prompts", where="data", fix="Give others.")
    learned = [example for example in examples if example in trained]
    return held_out, describe_contamination(held_out, model) + describe_near_duplicates(learned, held_out)


def describe_contamination(examples: Sequence[Example], model: str) -> list[str]:
    """Return warnings if a model was trained on some of these prompts or on variants of them, or if that is unknown."""
    trained = read_trained_on(Path(model))
    if trained is None:
        return []
    if not trained.known:
        return [t("It is not known on which of these prompts the model was trained: its data is gone or has changed.")]
    prompts = {prompt_key(example): example for example in examples}.values()
    lines = []
    if exact := sum(example in trained for example in prompts):
        text = "The model was trained on {n:,} of these {all:,} prompts, so the metrics may be too optimistic."
        lines.append(t(text, exact, len(prompts)))
    if variants := sum(map(trained.has_variant_of, prompts)):
        text = "{n:,} of these {all:,} prompts start with the same question as a prompt that the model was trained on."
        lines.append(t(text, variants, len(prompts)))
    return lines
