"""The store: files and buckets, the model registry, runs and their checkpoints, metrics, and the audit log."""
