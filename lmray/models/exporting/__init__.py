"""Model export: Hugging Face and GGUF formats, model cards, and publishing to the Hub."""
