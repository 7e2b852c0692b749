"""Speculative decoding methods; one file per method."""
