"""Scheduling decisions as pure functions. Standard library only, because Ray Serve pickles a policy by value."""
