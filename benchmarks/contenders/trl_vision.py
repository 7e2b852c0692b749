"""Epochs over rows with images by TRL's SFTTrainer; run beside TRL as `python trl_vision.py SETTINGS.json`."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import datasets
from clock import Clock
from peft import LoraConfig
from trl import SFTConfig, SFTTrainer

LANGUAGE_MODEL = r".*text_model.*\.(q|k|v|o|gate|up|down)_proj"


def main() -> None:
    settings = json.loads(Path(sys.argv[1]).read_text(encoding="utf-8"))
    rows = [json.loads(line) for line in Path(settings["data"]).read_text(encoding="utf-8").splitlines()]
    dataset = datasets.Dataset.from_list(rows).cast_column("images", datasets.List(datasets.Image()))
    config = SFTConfig(
        output_dir=str(Path(sys.argv[1]).parent / "trl"),
        use_cpu=True,
        bf16=False,
        gradient_checkpointing=False,
        model_init_kwargs={"dtype": "float32"},
        max_length=None,
        per_device_train_batch_size=settings["batch_size"],
        num_train_epochs=settings["epochs"],
        learning_rate=settings["learning_rate"],
        lr_scheduler_type="constant",
        logging_steps=1,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    lora = LoraConfig(r=8, lora_alpha=16, target_modules=LANGUAGE_MODEL, task_type="CAUSAL_LM")
    clock = Clock()
    SFTTrainer(settings["model"], args=config, train_dataset=dataset, peft_config=lora, callbacks=[clock]).train()
    clock.print()


if __name__ == "__main__":
    main()
