"""Models: loading and saving, packed attention, chunked log-probabilities, reward heads, LoRA and fused kernels."""
