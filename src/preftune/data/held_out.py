"""Which records are held out: those that a run trains on, those that it keeps for evaluations, and what a model was trained on.

The hash of a record's normalised first user turn (`prompt_groups`) decides its side, whatever the seed and the file order.
Runs, models and feedback projects of earlier releases keep their `SplitRule`. Each run writes down the prompts that it
learns from, and its model carries them along.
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

from preftune.config.earlier import complete
from preftune.config.run import DataConfig, RunConfig
from preftune.data.dataset import Dataset, ReadAs, joined
from preftune.data.formats import reader
from preftune.data.formats.files import left_out
from preftune.data.formats.identity import prompt_key, split_by_prompt
from preftune.data.formats.legacy import LEGACY_REVISION, REVISION
from preftune.data.lineage import from_ranges
from preftune.data.near_duplicates import find_near_duplicates
from preftune.data.prompt_groups import find_questions, first_question
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.language import listed, t
from preftune.runs.card import is_ours
from preftune.runs.directory import FINAL
from preftune.runs.durable import replace_file
from preftune.runs.manifest import RunManifest, SplitRule, read_manifest

HELD_OUT = "held-out"
"""In the place of a file with prompts: those that a run held out."""
FIFTH = 0.2
"""The share that the web app holds out."""
TRAINED_ON = "trained_on.json"
"""In the folder of a run and of its model: short hashes of the prompts that the model was trained on."""
DEFAULT_RULE: SplitRule = "first_turn"
_DIGITS = 12


def is_held_out(key: str, share: float = FIFTH) -> bool:
    """Whether the prompt with this key from `split_keys` is held out when `share` of all prompts is.

    A larger share holds out the same prompts and more. For a fifth it is every key that 5 divides, as the app has always done it.
    """
    fifth, rest = int(key, 16) % 5, int(key, 16) // 5
    return (fifth + 5 * rest / 2**64) / 5 < share


def split_keys(examples: Sequence[Example], rule: SplitRule = DEFAULT_RULE) -> list[str]:
    """Return a key for each record. Records with the same key are on the same side of every split."""
    if rule == "first_turn":
        keys = [question.key for question in find_questions(examples)]
        if len(set(keys)) > 1:
            return keys
    return [prompt_key(example) for example in examples]


def split(examples: Iterable[Example], share: float, rule: SplitRule = DEFAULT_RULE) -> tuple[list[Example], list[Example]]:
    """(training, held-out) records: about `share` of the prompts is held out, and at least one prompt is on each side."""
    examples = list(examples)
    if isinstance(rule, int):
        return split_by_prompt(examples, share, rule)
    keys = split_keys(examples, rule)
    groups = set(keys)
    if not 0 < share < 1 or len(groups) < 2:
        return split_by_prompt(examples, share, 0)  # raises the error for either mistake
    out = {key for key in groups if is_held_out(key, share)} or {min(groups)}
    if out == groups:
        out.remove(max(groups))
    sides: tuple[list[Example], list[Example]] = [], []
    for example, key in zip(examples, keys, strict=True):
        sides[key in out].append(example)
    return sides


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


def choose_split_rule(config: RunConfig) -> SplitRule:
    """Return the split rule of a run.

    A resumed run keeps its own. A new run takes that of its sweep, to stay comparable with the other runs, or that of its
    starting model, which another rule would evaluate on prompts that it was trained on.
    """
    output = Path(config.output)
    begun = None if config.restart else read_manifest(output)
    if begun is not None:
        return recorded_split_rule(begun)
    if config.eval_data is not None or not config.eval_fraction:
        return DEFAULT_RULE
    if sibling := _find_sweep_sibling(config):
        return config.seed if sibling.rules == 1 else recorded_split_rule(sibling)
    start = trained_on(Path(config.model))
    if start is None or start.rule is None:
        return DEFAULT_RULE
    return start.rule


def _find_sweep_sibling(config: RunConfig) -> RunManifest | None:
    """Return another run of the same sweep: one on the same data in a neighbouring folder named `setting-value`."""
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
    """Records to train on, held-out records if there are any, and lines for the user about how they were chosen."""

    train: Dataset
    held_out: Dataset | None
    notices: list[str]

    @property
    def hashes(self) -> dict[str, str]:
        """SHA-256 of all data by path."""
        return {**self.train.hashes, **(self.held_out.hashes if self.held_out else {})}

    @property
    def read_as(self) -> dict[str, ReadAs]:
        """How each file was read."""
        return {**self.train.read_as, **(self.held_out.read_as if self.held_out else {})}


def read_splits(
    config: RunConfig,
    *,
    prompts: bool = False,
    every_row: bool = False,
    images: bool = False,
    reads: Callable[[str], bool] = lambda column: False,
) -> Splits:
    """Both splits of a run: from `data` and `eval_data`, or with prompts of `data` held out. With `prompts`, responses are left out.

    `images` says that the run sees images, `reads` which columns it reads as they are. A run that goes on reads its files as it did when it
    began, unless the user names other columns or another format now.
    """
    begun = None if config.restart else read_manifest(Path(config.output))
    if config.facts and config.data.template == "none":
        raise UserError("facts stand in a system turn, and data.template=none makes no turns", where="facts", fix="Leave one of them out.")
    read_sets = partial(
        _read_sets, prompts=prompts, every_row=every_row, images=images, facts=config.facts, revision=_find_reader_revision(begun)
    )
    sets = read_sets(config.data, read_as=_as_before(begun, config, "data"))
    held_out, notices = None, list[str]()
    if config.eval_data is not None:
        held_out_sets = read_sets(config.eval_data, read_as=_as_before(begun, config, "eval_data"))
        held_out, notices = _mixed(held_out_sets, config.eval_data, "Held-out records")
    elif config.eval_fraction:
        rule = choose_split_rule(config)
        _, held = split([example for dataset in sets for example in dataset.examples], config.eval_fraction, rule)
        if begun is None and rule != DEFAULT_RULE:
            text = "Prompts are held out by their exact text, as in the earlier release that trained the starting model or began the sweep."
            notices.append(t(text))
        out = {id(example) for example in held}
        held_out = Dataset(tuple(held), joined(sets).format)
        sets = [replace(dataset, examples=tuple(example for example in dataset.examples if id(example) not in out)) for dataset in sets]
    train, about_training = _mixed(sets, config.data, "Records")
    account = train.account.reading(reads)
    about_training = [*account.lines(), *about_training]
    if held_out and str(about_held_out := held_out.account.reading(reads)) != str(account):
        about_training += [t("Held-out data: {line}", line) for line in about_held_out.lines()]
    for path in config.data.path:
        if files := left_out(path):
            named = ", ".join(files[:3]) + (t(" and {n} more", len(files) - 3) if len(files) > 3 else "")
            text = "Not for training, by their names: {names}. To use them, name them or their split (data={path}:test)."
            notices.append(t(text, named, path))
    if held_out and config.eval_limit and len(held_out.examples) > config.eval_limit:
        text = "Evaluations use {n:,} of {all:,} held-out records; eval_limit=null uses all."
        notices.append(t(text, config.eval_limit, len(held_out.examples)))
        held_out = replace(held_out, examples=_spread(held_out.examples, config.eval_limit))
    return Splits(train, held_out, about_training + notices)


def describe_leaks(splits: Splits, model: str) -> list[str]:
    """Return warnings about held-out prompts that the run, or its starting `model`, has seen in the same or a similar form."""
    if splits.held_out is None:
        return []
    train_keys = {prompt_key(example) for example in splits.train.examples}
    held_out = {prompt_key(example): example for example in splits.held_out.examples}
    lines = []
    if repeated := len(train_keys & held_out.keys()):
        text = "{n:,} of {all:,} held-out prompts are also in the training data: evaluations say less about new prompts."
        lines.append(t(text, repeated, len(held_out)))
    others = [example for key, example in held_out.items() if key not in train_keys]
    lines += describe_near_duplicates(splits.train.examples, others)
    start = trained_on(Path(model)) or TrainedOn()
    if seen := sum(example in start for example in held_out.values()):
        lines.append(t("The starting model was trained on {n:,} of {all:,} held-out prompts.", seen, len(held_out)))
    return lines


def describe_near_duplicates(train: Sequence[Example], held_out: Sequence[Example]) -> list[str]:
    """Return warnings about held-out prompts that have a near-duplicate, or their opening, in the training data."""
    found = find_near_duplicates(train, list({prompt_key(example): example for example in held_out}.values()))
    lines = []
    if found.pairs:
        example, twin = found.pairs[0]
        text = (
            "Near-duplicates: {n:,} of {all:,} held-out prompts checked closely resemble a training prompt, such as "
            "{first} and {second}. Results on them may be too optimistic."
        )
        lines.append(t(text, len(found.pairs), found.checked, _locate(example), _locate(twin)))
    if found.with_common_opening:
        text = "{n:,} of {all:,} held-out prompts checked share a common first turn with many others; only the rest of them is new."
        lines.append(t(text, found.with_common_opening, found.checked))
    return lines


def _locate(example: Example) -> str:
    """Return the record's file and line, or the start of its question if it is from no file."""
    return example.where or repr(first_question(example).text[:60])


def _find_reader_revision(run: RunManifest | None) -> int:
    """Return the revision of the readers for a run. An earlier release's run may not have stored how it read its files."""
    predates_revisions = run is not None and run.split is None and not run.read_as
    return LEGACY_REVISION if predates_revisions else REVISION


def _as_before(begun: RunManifest | None, config: RunConfig, section: Literal["data", "eval_data"]) -> Mapping[str, ReadAs]:
    """How the files of a data section were read when the run in this folder began; nothing where the user names columns anew."""
    then, now = begun and (begun.config.get(section) or {}), getattr(config, section).model_dump(mode="json")
    same = then and all(then.get(name) == now[name] for name in ("format", "columns"))
    return begun.read_as if begun and same else {}


def read(config: DataConfig, **how: bool) -> Dataset:
    """The records of a data section; `how` is as for `read_splits`."""
    return _mixed(_read_sets(config, **how), config, "")[0]


def _read_sets(config: DataConfig, **how: Any) -> list[Dataset]:
    """The records of each path where these have weights, else of all together. `how` is as for `reader.read`."""
    paths = [[path] for path in config.path] if config.weights else [list(config.path)]
    options: dict[str, Any] = {"format": config.format, "on_error": config.on_error, "limit": config.limit, "columns": config.columns}
    return [reader.read(some, **options, **how) for some in paths]


def _mixed(sets: Sequence[Dataset], config: DataConfig, name: str) -> tuple[Dataset, list[str]]:
    """The data sets as one, each with the share that its weight gives it, and a line with the numbers."""
    if config.weights is None:
        return sets[0], []
    sizes = [len(dataset.examples) for dataset in sets]
    counts = shares(sizes, config.weights, config.limit)
    parts = [t("{n:,} of {all:,} from {path}", *figures) for figures in zip(counts, sizes, config.path, strict=True)]
    numbers = t("{name} by data.weights: {parts}.", t(name), listed(parts))
    if not all(counts):
        what = t("a data set has too few records for its weight. {numbers}", numbers)
        raise UserError(what, where="data.weights", fix="Change the weights, or leave this data set out.")
    parts_used = [replace(dataset, examples=_spread(dataset.examples, count)) for dataset, count in zip(sets, counts, strict=True)]
    return joined(parts_used), [numbers]


def shares(sizes: Sequence[int], weights: Sequence[float], limit: int | None = None) -> list[int]:
    """How many records of each data set are used: as many as the weights allow without using one twice, and at most `limit` together."""
    total = min(size * sum(weights) / weight for size, weight in zip(sizes, weights, strict=True))
    total = total if limit is None else min(total, limit)
    return [int(total * weight / sum(weights) + 1e-6) for weight in weights]


def _spread(examples: Sequence[Example], count: int) -> tuple[Example, ...]:
    """`count` of the records, evenly spread: files are often sorted."""
    return tuple(examples[n * len(examples) // count] for n in range(count))


# --- what a model was trained on ------------------------------------------------------------------------------------------------


def divided_by(run: RunManifest) -> str:
    """What decides which records a run holds out: its settings, and the content of its files."""
    section = "eval_data" if run.config.get("eval_data") else "data"
    files = [sha for names, sha in sorted(run.data.items()) if {*names.split(", ")} <= {*run.config[section]["path"]}]
    share = run.config.get("eval_fraction") if section == "data" else None
    return json.dumps([run.config[section], share, share and recorded_split_rule(run), run.config.get("eval_limit"), files], sort_keys=True)


@dataclass(frozen=True)
class TrainedOn:
    """The prompts that a model was trained on, in all trainings that led to it."""

    keys: frozenset[str] = frozenset()
    known: bool = True
    """Whether these are all."""
    rule: SplitRule | None = None
    """The rule by which its last run held records out; None if that is not known."""
    questions: frozenset[str] = frozenset()
    """Keys of the normalised first user turns. Releases until c55b97f5 did not record them."""

    @classmethod
    def of(cls, examples: Iterable[Example], start: str = "", rule: SplitRule = DEFAULT_RULE) -> TrainedOn:
        """What a model learned from these records, and before from those of the model from which it started."""
        examples = list(examples)
        before = (trained_on(Path(start)) if start else None) or cls()
        keys = {prompt_key(example)[:_DIGITS] for example in examples}
        questions = {question.key[:_DIGITS] for question in find_questions(examples) if not question.after_common_opening}
        return cls(before.keys | keys, before.known, rule, before.questions | questions)

    def has_variant_of(self, example: Example) -> bool:
        """Whether the model was trained on the record's first question, but not on its exact prompt."""
        return example not in self and first_question(example).key[:_DIGITS] in self.questions

    def __contains__(self, example: Example) -> bool:
        return prompt_key(example)[:_DIGITS] in self.keys

    def write(self, folder: Path) -> None:
        """Write them to `folder`, for `trained_on`."""
        content = {
            "format": 1,
            "known": self.known,
            "prompts": _encode_keys(self.keys),
            "split": self.rule,
            "questions": _encode_keys(self.questions),
        }
        replace_file(folder / TRAINED_ON, json.dumps(content).encode())

    @classmethod
    def read(cls, file: Path) -> TrainedOn:
        """Read a file that `write` made, in this or an earlier release."""
        content = json.loads(file.read_text())
        questions = _decode_keys(content.get("questions", ""))
        return cls(_decode_keys(content["prompts"]), content["known"], content.get("split", "prompt"), questions)


def _encode_keys(keys: Iterable[str]) -> str:
    return base64.b64encode(bytes.fromhex("".join(sorted(keys)))).decode()


def _decode_keys(encoded: str) -> frozenset[str]:
    digits = base64.b64decode(encoded).hex()
    return frozenset(digits[start : start + _DIGITS] for start in range(0, len(digits), _DIGITS))


def pass_on(model: Path, folder: Path) -> None:
    """Copy what is known of a model's training to another `folder` with it."""
    if (found := trained_on(model)) is not None:
        found.write(folder)


def trained_on(model: Path) -> TrainedOn | None:
    """What the model in this folder or file was trained on; None if Preftune did not train it."""
    place = model.expanduser().absolute()
    if not place.is_dir() and place.suffix != ".gguf":  # a model elsewhere, or a file of answers
        return None
    for folder in (place, *place.parents[:2]):
        run = None
        with suppress(UserError):  # a file of another program
            run = read_manifest(folder)
        if run and Path(run.config.get("model", "none")).expanduser().absolute() == place:  # the run began with this model
            continue
        if (file := folder / TRAINED_ON).is_file():
            return TrainedOn.read(file)
        if run:
            return _of_earlier(run)
    return TrainedOn(known=False) if is_ours(place) else None


def _of_earlier(run: RunManifest) -> TrainedOn:
    """What a run of a release until 82972ff learned from, by its data. If this is gone or changed, nobody knows."""
    rule = recorded_split_rule(run)
    try:
        read = _whole(run, "data")
    except (UserError, ValueError):  # also data of another kind, as that of image models
        return TrainedOn(known=False, rule=rule)
    changed = [name for one in read for name, sha in one.hashes.items() if run.data.get(name, sha) != sha and "feedback:" not in name]
    if changed:
        return TrainedOn(known=False, rule=rule)
    examples = [example for one in read for example in one.examples]
    if run.judgements:  # they name what it learned from, however many there are today
        examples = [example for example in examples if _learned(example, run)]
    elif not run.config.get("eval_data") and run.config.get("eval_fraction"):
        examples, _ = split(examples, run.config["eval_fraction"], rule)
    return TrainedOn.of(examples, run.config["model"], rule)


def _learned(example: Example, run: RunManifest) -> bool:
    """Whether the run learned from this record, or may have, as it is of no feedback project."""
    known = run.judgements.get(str(example.meta.get("project")))
    return "project" not in example.meta or bool(from_ranges(known or "") & set(example.meta.get("judgements", ())))


def _whole(run: RunManifest, section: str) -> list[Dataset]:
    """All records of a data section, also those that its weights leave out."""
    config = DataConfig.model_validate(complete(DataConfig, run.config[section]))
    return _read_sets(config, prompts="rollout" in run.config, images=True, read_as=run.read_as, revision=_find_reader_revision(run))


@dataclass(frozen=True)
class Unseen:
    """A run's models, its records that it was not trained on, and those that it was."""

    before: str
    after: str
    held_out: tuple[Example, ...]
    learned: tuple[Example, ...]
    trained: TrainedOn

    def questions(self, examples: Sequence[Example] | None = None) -> list[Example]:
        """The examples that the model was not trained on, or the held-out ones, each prompt once."""
        return list({prompt_key(one): one for one in examples or self.held_out if one not in self.trained}.values())


def unseen(folder: Path) -> Unseen:
    """What the run in this folder has not seen. Rows that its files got since then count as unseen where their prompt is new.

    Raises UserError where the run has no final model, or nobody knows what it has seen.
    """
    run, trained = read_manifest(folder), trained_on(folder)
    if run is None or trained is None or not (folder / FINAL).is_dir():
        raise UserError("there is no finished run here", where=str(folder), fix="Give the folder of a run that is finished.")
    if not trained.known:
        what = "the data has changed since this run, so it is not known what the model was trained on"
        raise UserError(what, where=str(folder), fix="Give two models and --prompts.")
    sections = ("data", "eval_data") if run.config.get("eval_data") else ("data",)
    examples = [example for section in sections for one in _whole(run, section) for example in one.examples]
    sides: tuple[list[Example], list[Example]] = [], []
    for example in examples:
        sides[example in trained].append(example)
    return Unseen(str(run.config["model"]), str(folder / FINAL), tuple(sides[0]), tuple(sides[1]), trained)


def for_evaluation(examples: Sequence[Example], model: str, share: float | None, seed: int) -> tuple[list[Example], list[str]]:
    """The records on which to evaluate a model, and `about_training`.

    With `share` they are the held-out ones among them: not only by its prompt, but also as this model never learned from them.
    """
    if share is None:
        return list(examples), about_training(examples, model)
    trained = trained_on(Path(model)) or TrainedOn(rule=DEFAULT_RULE)
    rule = trained.rule
    if rule is None or (isinstance(rule, int) and seed):  # releases until 82972ff split by the seed of the command
        rule = seed
    held_out = [example for example in split(examples, share, rule)[1] if example not in trained]
    if not held_out:
        raise UserError("the model was trained on all of these prompts", where="data", fix="Give others.")
    learned = [example for example in examples if example in trained]
    return held_out, about_training(held_out, model) + describe_near_duplicates(learned, held_out)


def about_training(examples: Sequence[Example], model: str) -> list[str]:
    """Lines where a model was trained on some of these prompts or on variants of them, or where nobody knows."""
    trained = trained_on(Path(model))
    if trained is None:
        return []
    if not trained.known:
        return [t("It is not known on which of these prompts the model was trained: its data is gone or has changed.")]
    prompts = {prompt_key(example): example for example in examples}.values()
    lines = []
    if exact := sum(example in trained for example in prompts):
        text = "The model was trained on {n:,} of these {all:,} prompts, so the figures say less about new ones."
        lines.append(t(text, exact, len(prompts)))
    if variants := sum(map(trained.has_variant_of, prompts)):
        text = "{n:,} of these {all:,} prompts start with the same question as a prompt that the model was trained on."
        lines.append(t(text, variants, len(prompts)))
    return lines
