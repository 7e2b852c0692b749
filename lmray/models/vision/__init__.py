"""Images for vision-language models: reading, the processor, the vision tower's features and their cache."""
