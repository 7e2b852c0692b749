"""The rehearsal of a long run: two steps and the ending on a small random model. Start at `launch.rehearse`."""
