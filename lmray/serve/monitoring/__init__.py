"""What is measured of an endpoint and its answers."""
