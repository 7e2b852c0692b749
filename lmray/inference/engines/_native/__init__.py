"""Internals of the native engine: scheduler, KV cache, sampling, multi-LoRA and speculative decoding."""
