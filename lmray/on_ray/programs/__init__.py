"""The programs that need no folder of their own: evaluation, batch inference, federation, pipelines and large data."""
