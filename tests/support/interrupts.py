"""Keeps steps from being aborted, so that a run stops at the same place on a slow machine and on a fast one."""

NEVER_S = 1e9
"""A value for `lmray.train.guards.interrupts.FIRST_POLL_S` that is so long that no step is ever aborted."""
