"""One source of a `data` section: its format, its digest, a sample of it, and its rows mapped to examples."""
