"""Served adapters: their versions, stages, canaries and cache."""
