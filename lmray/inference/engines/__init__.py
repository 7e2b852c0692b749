"""Inference engines behind one asynchronous, token-level interface; one file per engine."""
