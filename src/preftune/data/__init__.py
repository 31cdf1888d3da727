"""The data pipeline: files to records, records to tokens, tokens to batches."""
