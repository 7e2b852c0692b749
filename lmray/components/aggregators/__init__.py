"""Aggregation rules of federated learning, one per file."""
