"""Which rows are held out, and how a row or a group of rows is known again. Start at `split.py`."""
