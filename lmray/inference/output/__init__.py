"""A model's output, from token ids to text: stop strings, reasoning, tool calls and content filters."""
