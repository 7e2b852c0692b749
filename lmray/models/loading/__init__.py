"""Model loading: from a source (Hub, folder, GGUF, artifact) to a `transformers` model and tokenizer."""
