"""Built-in chat templates, one file each."""
