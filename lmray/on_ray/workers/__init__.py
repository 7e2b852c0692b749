"""What every worker sets up: its working directory, its visible GPUs, and the way of its log to the driver."""
