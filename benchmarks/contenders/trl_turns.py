"""TRL's DPOTrainer or GRPOTrainer, in turns; run as `python trl_turns.py SETTINGS.json`. Rollouts are given."""

from __future__ import annotations

from typing import Any

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import TrainerCallback
from trl import DPOConfig, DPOTrainer, GRPOConfig, GRPOTrainer
from turns import TurnClock, read_settings


class Turns(TrainerCallback):
    def __init__(self, steps: int):
        self.clock = TurnClock(steps)

    def on_step_end(self, args, state, control, **_):
        self.clock.end_step(state.global_step)


def make_grpo(settings: dict[str, Any], config: dict[str, Any], **options: Any) -> GRPOTrainer:
    groups = settings["rows"]

    def replay(prompts: list[str], _: Any) -> dict[str, Any]:
        group = groups[int(prompts[0])]
        completions = group["completion_ids"]
        logprobs = [[0.0] * len(ids) for ids in completions]
        return {"prompt_ids": [group["prompt_ids"]] * len(prompts), "completion_ids": completions, "logprobs": logprobs}

    def brevity(completion_ids: list[list[int]], **_: Any) -> list[float]:
        return [-float(len(ids)) for ids in completion_ids]

    args = GRPOConfig(**config, num_generations=config["per_device_train_batch_size"], shuffle_dataset=False, beta=0.0)
    dataset = Dataset.from_list([{"prompt": str(number)} for number in range(len(groups))])
    return GRPOTrainer(settings["model"], brevity, args=args, train_dataset=dataset, rollout_func=replay, **options)


def main() -> None:
    settings = read_settings()
    torch.set_num_threads(settings["threads"])
    train = settings["job"]["train"]
    dtype = settings["options"]["dtype"]
    config = {name: train[name] for name in ("per_device_train_batch_size", "max_steps", "learning_rate")}
    config |= {"model_init_kwargs": {"dtype": dtype}, "bf16": dtype == "bfloat16", "gradient_checkpointing": False}
    config |= {"output_dir": settings["folder"], "use_cpu": True, "save_strategy": "no", "report_to": "none"}
    config |= {"disable_tqdm": True}
    lora = LoraConfig(r=8, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM")
    options = {"peft_config": lora, "callbacks": [Turns(settings["steps"])]}
    if settings["part"] == "grpo":
        make_grpo(settings, config, **options).train()
    else:
        args = DPOConfig(**config, train_sampling_strategy="sequential")
        dataset = Dataset.from_list(settings["rows"])
        DPOTrainer(settings["model"], args=args, train_dataset=dataset, **options).train()


if __name__ == "__main__":
    main()
