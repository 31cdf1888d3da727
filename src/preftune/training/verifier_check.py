"""Test a run's verifiers on its own records before training, as the setting `verifier_check` says."""

from __future__ import annotations

import json
import random
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from preftune.config.rollout import SamplingRunConfig
from preftune.data.records import Example
from preftune.distributed.world import Processes
from preftune.errors import UserError
from preftune.judges.instructions.reward import INSTRUCTION_COLUMNS
from preftune.judges.programs.columns import is_test_column
from preftune.judges.verifiers import ProbeFailure, VerifierTester, list_verifiers
from preftune.language import listed, t
from preftune.runs.job import Job
from preftune.runs.resume import ResumeState
from preftune.training.check import CheckResult
from preftune.training.setup import abbreviate_list
from preftune.utils.durable import write_atomically

SAMPLE_SIZE = 200
SECONDS = 30.0
"""After this time no further record of the sample is tested."""
MAX_FAILED_SHARE = 0.1
MIN_FAILED_RECORDS = 3
"""Fewer failures stop a run only if no record passed: public data sets have some wrong labels."""
DROPPED_FILE = "dropped_records.json"
"""The records that `verifier_check=drop` left out. A resumed run reads it, whatever the verifier says by then."""
_EXCERPT_CHARACTERS = 80


@dataclass(frozen=True)
class VerifierReport:
    """The result of testing one verifier."""

    name: str
    total: int
    tested: int
    with_reference: int
    """The tested records that have a reference answer or solution."""
    failures: Sequence[tuple[Example, ProbeFailure]]

    @property
    def has_many_failures(self) -> bool:
        """Whether the verifier probably misreads the data set, and not only single records."""
        failed = len(self.failures)
        is_enough = failed >= min(MIN_FAILED_RECORDS, self.tested)
        return is_enough and failed > MAX_FAILED_SHARE * self.with_reference

    def summarize(self) -> str:
        """Say what was tested and how many records failed."""
        scope = t("all {n:,} records", self.total)
        if self.tested < self.total:
            scope = t("a random sample of {n:,} of {all:,} records", self.tested, self.total)
        text = "`{name}` was tested on {scope}, {known:,} of them with a reference, and {failed:,} failed"
        return t(text, self.name, scope, self.with_reference, len(self.failures))

    def describe_failures(self) -> str:
        """Summarize, and list the failed records by problem, each with one example."""
        by_problem: dict[str, list[tuple[Example, ProbeFailure]]] = {}
        for example, failure in self.failures:
            by_problem.setdefault(failure.problem, []).append((example, failure))
        parts = []
        for problem, failures in by_problem.items():
            places = abbreviate_list([example.where for example, _ in failures], limit=5)
            example, failure = failures[0]
            shown = []
            if failure.text is not None:
                shown.append(t("response {text!r}", _shorten(failure.text)))
            if self.name == "final_answer":
                shown.append(t("reference {text!r}", _shorten(example.reference_answer or "")))
            text = "{problem} in {n:,}: {places} (the first: {shown})"
            parts.append(t(text, problem, len(failures), places, listed(shown)))
        return t("{summary}: {problems}", self.summarize(), listed(parts, "; "))


@dataclass
class VerifierCheck:
    """The reports on a run's verifiers, and the records that are left out because of them."""

    reports: list[VerifierReport] = field(default_factory=list)
    dropped: list[dict[str, str]] | None = None
    """None unless `verifier_check=drop`."""
    notices: list[str] = field(default_factory=list)

    def keep_passed(self, prompts: Sequence[Example]) -> list[Example]:
        """Return the prompts that are not left out."""
        dropped_ids = {record["id"] for record in self.dropped or ()}
        return [example for example in prompts if example.id not in dropped_ids]

    def merge(self, other: VerifierCheck) -> None:
        """Add the results for another objective's prompts."""
        self.reports += other.reports
        if self.dropped is not None:
            self.dropped = list({record["id"]: record for record in (*self.dropped, *(other.dropped or ()))}.values())

    def list_results(self) -> Iterator[CheckResult]:
        """Yield the lines of `preftune check`."""
        for report in self.reports:
            yield CheckResult("verifier", True, report.summarize())

    def save(self, job: Job) -> None:
        """Store which records are left out in the run directory."""
        if self.dropped is not None and job.world.first:
            write_atomically(job.output / DROPPED_FILE, json.dumps(self.dropped, indent=1).encode())


def is_read_by_judge(config: SamplingRunConfig, column: str) -> bool:
    """Return whether the run's judge reads a column that is not part of the prompt, so that it is not called unused."""
    runs_tests = any(verifier.use == "passes_tests" for verifier in list_verifiers(config.judge))
    uses = {part.use for part in (config.judge, *config.judge.parts.values())}
    if "follows_instructions" in uses and column in INSTRUCTION_COLUMNS:
        return True
    return config.reads(column) or (runs_tests and is_test_column(column))


def check_verifiers(
    config: SamplingRunConfig,
    prompts: Sequence[Example],
    held_out: Sequence[Example],
    world: Processes,
    resume: ResumeState,
) -> VerifierCheck:
    """Test the run's verifiers. Raises UserError if many records fail, unless the config says how to proceed."""
    drops = config.verifier_check == "drop"
    stored = Path(config.output) / DROPPED_FILE
    if resume.manifest is not None:
        if not drops:
            return VerifierCheck()
        # Without the file, the run was killed before its first step.
        dropped = world.broadcast_result(lambda: json.loads(stored.read_bytes()) if stored.exists() else None)
        if dropped is not None:
            return VerifierCheck(dropped=dropped)
    check = VerifierCheck(dropped=[] if drops else None)
    for verifier in list_verifiers(config.judge, getattr(config, "gold", None)):
        report = _test_records(VerifierTester(verifier), [*prompts, *held_out], world, every_record=drops)
        check.reports.append(report)
        if not report.failures:
            continue
        if config.verifier_check == "stop" and report.has_many_failures:
            fix = (
                "Correct these records or the columns. "
                "Or add verifier_check=drop to leave out all records that fail, or verifier_check=warn to keep them."
            )
            raise UserError(report.describe_failures(), where="data", fix=fix)
        if check.dropped is None:
            text = "{failures}. They are trained on; verifier_check=drop leaves out all records that fail."
            check.notices.append(t(text, report.describe_failures()))
            continue
        for example, failure in report.failures:
            check.dropped.append({"id": example.id, "where": example.where, "problem": failure.problem})
        if not check.keep_passed(prompts):
            raise UserError(report.describe_failures(), where="data", fix="No record is left: correct the data.")
        text = "{failures}. They are left out; the run lists them in {file}."
        check.notices.append(t(text, report.describe_failures(), DROPPED_FILE))
    return check


def _test_records(
    tester: VerifierTester, examples: Sequence[Example], world: Processes, *, every_record: bool
) -> VerifierReport:
    """Test all records, or a sample that is bounded in size and time. The processes share the work."""
    order = list(range(len(examples)))
    if not every_record:
        order = random.Random(0).sample(order, min(SAMPLE_SIZE, len(order)))
    deadline = time.monotonic() + SECONDS
    results: list[tuple[bool, ProbeFailure | None]] = []
    for start in range(0, len(order), world.size):
        batch = [examples[index] for index in order[start : start + world.size]]
        results += world.spread(batch, partial(_test_each, tester))
        if not every_record and world.share(time.monotonic() >= deadline):
            break
    failed = {index: failure for index, (_, failure) in zip(order, results, strict=False) if failure is not None}
    return VerifierReport(
        name=tester.name,
        total=len(examples),
        tested=len(results),
        with_reference=sum(has_reference for has_reference, _ in results),
        failures=[(examples[index], failed[index]) for index in sorted(failed)],
    )


def _test_each(tester: VerifierTester, examples: Sequence[Example]) -> list[tuple[bool, ProbeFailure | None]]:
    """Return for each record whether it has a response that must be right, and its failure."""
    results = []
    for example in examples:
        probes = tester.list_probes(example)
        results.append((any(probe.is_right for probe in probes), tester.find_failure(example, probes)))
    return results


def _shorten(text: str) -> str:
    """Keep the end of a text, where its answer is."""
    if len(text) <= _EXCERPT_CHARACTERS:
        return text
    return "..." + text[-_EXCERPT_CHARACTERS:]
