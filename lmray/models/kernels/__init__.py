"""The training forward pass: fused kernels, the language modeling loss, packing support and NEFTune."""
