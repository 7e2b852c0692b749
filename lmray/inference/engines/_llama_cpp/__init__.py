"""The engine `llama_cpp`: its GGUF files, its requests, and the scheduling of the slots of `llama-server`."""
