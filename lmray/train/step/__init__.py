"""One optimizer step: its micro-batches, and the policy that computes them. Start at `policy.py`."""
