"""Internals of the engines behind HTTP: server process, HTTP client and response parsing."""
