"""Batching: packing, sampling and collation of tokenized examples."""
