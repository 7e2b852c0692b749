"""Tokenization: from examples to token ids with an exact loss mask."""
