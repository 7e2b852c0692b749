"""Storage: atomic file writes, and one key-value interface over a file system or an object store."""
