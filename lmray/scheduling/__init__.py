"""Scheduling decisions as pure functions, and in `resources/` the hardware that they share out.

The decisions import only the standard library, because Ray Serve pickles a policy by value.
"""
