"""Gets a job its workers: probes the nodes' hardware, claims what is needed, and waits for it."""
