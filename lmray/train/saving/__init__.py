"""Checkpoints, and the trained model as it is saved."""
