"""Generating with a model, for serving, evaluation and training alike: engines, OpenAI's protocol, and episodes."""
