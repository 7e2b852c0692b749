"""Recipes of synthetic data: what a teacher model is asked, and how its completions become training rows."""
