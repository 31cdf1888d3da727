"""What a training will take is estimated beside the server."""

import subprocess
import sys

import pytest

from preftune.app.estimate import EstimateCache


def test_an_estimate_takes_no_time_from_a_training_that_has_begun(monkeypatch: pytest.MonkeyPatch) -> None:
    process = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(60)"])
    monkeypatch.setattr(EstimateCache, "_start", lambda *_: process)
    estimates = EstimateCache()
    assert estimates.of(["dpo"], []).pending
    estimates.stop()
    assert process.returncode is not None and estimates.of(["dpo"], []).pending, (
        "and it is made again when somebody asks"
    )
    estimates.stop()
