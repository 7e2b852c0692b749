"""What a process needs to work with a cluster: the right one, a Ray that fits, the token, and its own code."""
