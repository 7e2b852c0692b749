"""The internals of the engine `vllm`."""
