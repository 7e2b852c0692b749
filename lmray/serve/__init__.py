"""Serving: an OpenAI-compatible gateway over any engine, independent of Ray."""
