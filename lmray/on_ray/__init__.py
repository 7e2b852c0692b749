"""The only layer that imports Ray: a launcher for each kind of job, and the programs' contexts on a cluster."""
