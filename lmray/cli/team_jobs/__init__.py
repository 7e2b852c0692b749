"""The entry points of the processes that the team service starts. What they do is in `lmray.teams.programs`.

Like a command, they set up a process and connect a program to Ray. Stored job records hold their module names, and
`cluster/machines/lmray.service` finds the jobs to stop by these names.
"""
