"""Run folders: checkpoints, write locks, and mirroring to an object store."""
