"""The Python API. Its names are public as attributes of `lmray`."""
