"""Runs LLaMA-Factory or TRL on configs, and records each first step's supervised tokens and loss; for `convert_parity`.

    python convert_peer.py llama_factory|trl CONFIG...

Writes CONFIG.json. The tools run unchanged: only `Trainer`'s inputs and logs are observed.
"""

import importlib.machinery
import json
import runpy
import sys
import types
from pathlib import Path


def run(tool: str, config: str) -> None:
    if tool == "trl":  # what `trl sft --config` launches
        sys.argv = ["sft", "--config", config]
        runpy.run_module("trl.scripts.sft", run_name="__main__")
    else:
        sys.argv = ["llamafactory-cli", "train", config]
        importlib.import_module("llamafactory.cli").main()


def main() -> None:
    tool, *configs = sys.argv[1:]
    unused = ("deepspeed", "bitsandbytes", "mlflow", "wandb", *(["kernels"] if tool == "llama_factory" else []))
    sys.modules.update(dict.fromkeys(unused))  # lmray's versions, which may not fit the tool's libraries
    Trainer = importlib.import_module("transformers").Trainer

    if tool == "llama_factory":  # imported, but needed for audio only
        importlib.import_module("peft")
        sys.modules["torchaudio"] = types.ModuleType("torchaudio")
        sys.modules["torchaudio"].__spec__ = importlib.machinery.ModuleSpec("torchaudio", None)
    rows = []
    losses = []
    step = Trainer.training_step
    log = Trainer.log

    def record_step(self, model, inputs, *arguments, **options):
        for ids, labels, mask in zip(inputs["input_ids"], inputs["labels"], inputs["attention_mask"], strict=True):
            rows.append([ids[mask.bool()].tolist(), labels[mask.bool()].tolist()[1:]])
        return step(self, model, inputs, *arguments, **options)

    def record_log(self, logs, *arguments, **options):
        losses.extend([float(logs["loss"])] if "loss" in logs else [])
        return log(self, logs, *arguments, **options)

    Trainer.training_step = record_step
    Trainer.log = record_log
    for config in configs:
        run(tool, config)
        Path(f"{config}.json").write_text(json.dumps({"rows": rows, "loss": losses[0]}))
        del rows[:], losses[:]


if __name__ == "__main__":
    main()
