"""Speed and memory benchmarks, beside TRL and plain transformers."""
