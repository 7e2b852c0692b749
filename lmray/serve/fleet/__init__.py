"""Routing from a model name to a version and a replica, and rolling updates."""
