"""Hardware of a machine, the `resources` section of a job, and whether its workers fit."""
