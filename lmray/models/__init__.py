"""Models: loading, importing and exporting, chat templates, precision, RoPE scaling and training kernels."""
