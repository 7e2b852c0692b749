"""Adapters decide which weights are trained: LoRA and other PEFT methods, or full fine-tuning. One file each."""
