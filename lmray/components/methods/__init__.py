"""Training methods, one per file. Each defines the loss to minimize."""
