"""Import of adapters and models from other tools: file selection, base model lookup and validation."""
