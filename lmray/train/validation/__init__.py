"""Scoring the model on the validation rows while it trains."""
