"""Diffusion-DPO and fine-tuning for text-to-image pipelines of diffusers, using the same training loop as for text."""
