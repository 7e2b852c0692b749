"""The launcher: `lmray.run`, the table of job kinds, and the process supervisor."""
