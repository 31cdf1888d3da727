"""Iterated methods (rejection sampling, RAFT, iterative DPO): rounds of sampling, scoring, selecting and training."""
