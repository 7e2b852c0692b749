"""Mappings from rows to examples, one per file."""
