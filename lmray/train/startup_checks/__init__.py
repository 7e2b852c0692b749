"""Trials before the first step, so that a run does not fail after hours."""
