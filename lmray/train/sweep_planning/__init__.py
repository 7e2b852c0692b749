"""What the plan of a sweep reads from its job and its space, and what it chooses. Start at `rule.py`."""
