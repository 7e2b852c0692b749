"""Federated learning: several sites train one adapter, each with its own data and hardware."""
