"""Sharding strategies, one per file. Each distributes a model over the workers."""
