"""`lmray.run` and the table of job kinds. Above `on_ray`, because the table names its launchers."""
