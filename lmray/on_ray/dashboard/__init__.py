"""Reads a cluster's state from its dashboard: nodes, the queue, endpoints and logs."""
