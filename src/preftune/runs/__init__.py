"""Run directories: manifest, checkpoints, metrics, resuming and experiment tracking."""
