"""What keeps a run alive, or ends it with a reason: stop signals, memory, hangs and a diverging loss."""
