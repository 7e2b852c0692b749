"""Evaluation of models on held-out examples: loss, and scores of generated completions."""
