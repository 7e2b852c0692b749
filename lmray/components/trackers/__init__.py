"""Experiment trackers, one per file. Each receives a run's metrics in addition to the run folder."""
