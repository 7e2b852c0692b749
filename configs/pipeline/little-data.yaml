# From a folder of documents to an adapter in staging: a 360M teacher writes questions and answers, and the 135M model
# is trained on them. Replace `docs`, which is in a clone of lmray. Without real rows there is nothing to evaluate on:
# to gate on quality, name a file of them in `data.eval.sources` of both steps.
kind: pipeline
name: little-data
steps:
  synthesize:
    job:
      kind: synthesize
      model: {source: HuggingFaceTB/SmolLM2-360M-Instruct}
      recipe: {name: document_qa, documents: [{source: docs}], max_passage_chars: 800, max_prompts: 48}
      engine: {name: native, max_batch_size: 32, max_length: 1024}
      sampling: {n: 2, temperature: 0.7, max_tokens: 96}
    gate: [synthesize.yield >= 0.25]
  train:
    job:
      kind: train
      model: {source: HuggingFaceTB/SmolLM2-135M-Instruct}
      data: {train: [{source: "${steps.synthesize.data}"}], max_length: 256}
      method: sft
      adapter: {name: lora, r: 8, lora_alpha: 16, target_modules: all-linear}
      sharding: auto
      train: {per_device_train_batch_size: 4, learning_rate: 5.0e-4, num_train_epochs: 3}
      output: {artifact: documents}
  promote:
    promote: {artifact: "${steps.train.artifact}", stage: staging}
