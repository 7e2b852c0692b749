"""The model registry: immutable versions, stages, evaluations and garbage collection."""
