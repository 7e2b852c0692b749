"""Data sources and file readers: they yield records with their locations."""
