"""What the columns of a table hold, and which role each gets. Start at `roles.py`."""
