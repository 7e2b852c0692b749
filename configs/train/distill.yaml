# Knowledge distillation of a 360M teacher into the demo's 135M model, on function calls. Two cores, a few minutes.
extends: demo.yaml
name: function-calls-distilled
method:
  name: distill
  teacher: {source: HuggingFaceTB/SmolLM2-360M-Instruct}   # or one tuned on the task: `artifact:NAME`
  divergence: forward_kl
  temperature: 1.0
  alpha: 0.5    # the other half is the label loss
  top_k: 64     # cached, so that further epochs and runs skip the teacher's forward pass
evaluate: {tasks: [loss]}
output: {artifact: function-calls-distilled}
