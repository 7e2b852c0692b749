"""Trainer callbacks: the base class, and the built-in ones for early stopping, pruning and experiment tracking."""
