"""What the queued work of a team does, in the processes that `lmray.api_jobs` starts."""
