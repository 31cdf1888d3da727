"""The state of a training run on disk: run directory, checkpoints, manifest, metrics and model card."""
