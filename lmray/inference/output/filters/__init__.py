"""Text filters, one per file. A filter redacts its matches or ends the text at the first one."""
