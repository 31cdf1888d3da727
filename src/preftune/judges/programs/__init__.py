"""Programs that a model writes: run in a sandbox, and scored by tests."""

from preftune.judges.programs.extraction import program_in
from preftune.judges.programs.runner import MEGABYTES, SECONDS, run, run_all
from preftune.judges.programs.scoring import CheckedTests, passes_tests

__all__ = ["MEGABYTES", "SECONDS", "CheckedTests", "passes_tests", "program_in", "run", "run_all"]
