"""Importance scores of units before training, for two-stage pruning: prune first, then fine-tune."""
