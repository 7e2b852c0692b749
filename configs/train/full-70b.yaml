# Full fine-tuning of a 70B model with FSDP2, on 4 nodes of 8 H100 of 80 GB, each with 1 TB of host memory.
# A checkpoint takes 850 GB: the store needs 2.8 TB, and each node 430 GB in TMPDIR and 141 GB in HF_HOME.
kind: train
name: llama3-70b-full
model: {source: meta-llama/Llama-3.3-70B-Instruct}
data:
  train:
    - {source: "pypi:bfcl-eval", mapping: bfcl}
  eval: {split: 0.1, by: function}
  max_length: 4096
  packing: true
method: {name: sft}
adapter: {name: full}
sharding: {name: fsdp2}
train:
  per_device_train_batch_size: 1
  gradient_accumulation_steps: 1
  learning_rate: 1.0e-5
  num_train_epochs: 2.0
  gradient_checkpointing: true
  eval_steps: 100
  save_steps: 200
evaluate: {tasks: []}  # tasks run on one GPU, which cannot hold this model; `eval_steps` gives the held-out loss
resources: {workers: 32, gpus_per_worker: 1, accelerator_type: H100, async_checkpoints: true}
output: {artifact: llama3-70b-full}
