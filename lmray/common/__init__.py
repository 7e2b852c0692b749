"""Small helpers that every layer may import. They import only the standard library."""
