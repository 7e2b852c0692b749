"""Metrics: the registry of metric names, a run's event log, progress displays and plots."""
