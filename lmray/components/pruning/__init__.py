"""Structured pruning: prunable units, importance scores, the mask search, and building the pruned model."""
