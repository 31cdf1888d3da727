"""Constitutional AI and RLAIF: a model critiques, revises and compares responses by principles (arXiv:2212.08073)."""
