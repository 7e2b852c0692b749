"""Metrics, drift detection and scheduled evaluations of an endpoint."""
