"""Experiment trackers (`report_to`). Separate processes copy `metrics.jsonl` to them, so none can disturb the run."""
