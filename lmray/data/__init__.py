"""The data pipeline: read rows, map them to examples, tokenize with an exact loss mask, pack and sample."""
