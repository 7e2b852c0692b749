"""The job API. Its Python names are public as attributes of `lmray`; `runner/` is what the command line shares."""
