"""The conformance sweep: every causal and vision-language architecture of transformers, as a tiny random model."""
