"""What the teams of an endpoint own: uploaded files, and records of work that runs as jobs in the cluster's queue."""
