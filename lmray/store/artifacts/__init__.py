"""The model registry: immutable versions, stages and evaluations. `lmray.launcher.removal` deletes versions."""
