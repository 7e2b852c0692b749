"""The training program: planning, policy, trainer, checkpoints and report."""
