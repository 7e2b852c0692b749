"""The entry points of the processes that the team service starts. What they do is in `lmray.teams.programs`.

Like the command line, they set up a process and connect a program to Ray. Their module names must stay: jobs in a
cluster's queue name them, and installed copies of `cluster/machines/lmray.service` find the jobs to stop by them.
"""
