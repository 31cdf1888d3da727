"""Distributed training: process groups, Ulysses sequence parallelism and sharded checkpoints."""
