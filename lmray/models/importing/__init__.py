"""Adapters and models that other programs made: what of a folder is kept, for which base, and whether it is whole."""
