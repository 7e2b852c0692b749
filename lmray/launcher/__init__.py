"""The life of a job: its record, its supervisor, resuming it, and the removal of what no job needs."""
