"""Fails to import."""

raise RuntimeError("needs a {license}")
