"""The gateway's HTTP routes and middleware."""
