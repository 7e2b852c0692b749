# Full fine-tuning of a mixture of experts with FSDP2. Each worker reads only its own experts.
# Data: conversations, or rows with `prompt` and `completion`. Here function calls.
# Hardware: 2 nodes of 8 H100 of 80 GB. Planned memory: 40 GB a GPU.
# A checkpoint takes 370 GB: the store needs 1.2 TB.
extends: full-70b.yaml
name: qwen3-30b-a3b-full
model: {source: Qwen/Qwen3-30B-A3B, chat_template_kwargs: {enable_thinking: false}}
resources: {workers: 16}
output: {artifact: qwen3-30b-a3b-full}
