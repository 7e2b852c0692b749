# LoRA on an 8B model with sequences of 128k tokens, each split over four GPUs by context parallelism.
# Data: conversations, or rows with `prompt` and `completion`. Here function calls, as a stand-in for long ones.
# Hardware: 8 H100 of 80 GB in one node. Planned memory: 30 GB a GPU.
extends: sft-8b.yaml
name: qwen3-8b-long
model:
  rope_scaling: {rope_type: yarn, factor: 4.0, original_max_position_embeddings: 32768}
data: {max_length: 131072}
sharding: {name: auto, context_parallel: 4}
train: {per_device_train_batch_size: 1}
resources: {workers: 8}
output: {artifact: qwen3-8b-long}
