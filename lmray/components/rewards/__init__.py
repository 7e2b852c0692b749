"""Reward functions for online RL, one per module."""
