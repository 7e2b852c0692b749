"""Rollouts for online methods: sampling, scoring and buffering completions."""
