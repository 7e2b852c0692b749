"""What the queued work of a team does, in the processes that `lmray.cli.team_jobs` starts."""
