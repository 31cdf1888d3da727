"""Tokenization and sequence packing: chat templates, tokenized records, prefix-shared micro-batches and data order."""
