"""The local launcher: runs single-worker jobs without Ray."""
