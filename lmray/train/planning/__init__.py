"""Planning a training run: data preparation, `auto` settings, and memory, disk and time estimates."""
