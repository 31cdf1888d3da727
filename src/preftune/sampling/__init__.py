"""Batched text generation (inference, rollouts) with the local engine or with a vLLM server."""
