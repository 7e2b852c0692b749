# Supervised fine-tuning of a hybrid model with LoRA: three of four layers are linear attention, whose kernels come
# with `pip install 'lmray[gpu]'`.
# Data: conversations, or rows with `prompt` and `completion`. Here function calls.
# Hardware: 1 H100 of 80 GB. Planned memory: 36 GB a GPU.
extends: sft-8b.yaml
name: qwen3-5-9b-sft
model: {source: Qwen/Qwen3.5-9B}
output: {artifact: qwen3-5-9b-sft}
