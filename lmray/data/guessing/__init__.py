"""Guesses what a `data` section leaves out: the mapping, labels, language and split. Start at `guess.py`."""
