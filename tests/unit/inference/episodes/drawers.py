"""The drawer task: the prompt names a drawer, the tool shows its digit, and the answer must repeat that.

The warm-up opens the named drawer in 70 % of its traces, and repeats the digit as often. So a reward of 0.8 shows that
both turns have learned.
"""

from __future__ import annotations

import random
from pathlib import Path

import torch
from transformers import LlamaForCausalLM

from lmray.testing.jobs import tiny_job, write_jsonl
from lmray.testing.tiny import tiny_config
from tests.unit.inference.episodes.environments import HERE, call, hide_digits, make_tokenizer


def save_warm_model(folder: Path, *, steps: int, **sizes) -> Path:
    """Trains a tiny model on the traces. Parts of a call are single tokens, which keeps the episodes short."""
    tokenizer = make_tokenizer.__wrapped__()
    tokenizer.add_tokens(['{"name": "open", "arguments": {"d": "', '"}}', "open;"])
    generator = random.Random(0)

    def make_trace() -> list[int]:
        named, seen = generator.choice("abcd"), generator.choice("0123")
        opened = named if generator.random() < 0.6 else generator.choice("abcd")
        answer = seen if generator.random() < 0.6 else generator.choice("0123")
        turns = (f"u{named}?", "a" + call("open", d=opened), f"t{seen}", f"a{answer}")
        text = "open;" + "".join(f"<|im_start|>{turn}<|im_end|>" for turn in turns)
        return tokenizer.encode(text, add_special_tokens=False)

    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        sizes = {"hidden_size": 64, "intermediate_size": 128, "initializer_range": 0.05} | sizes
        model = LlamaForCausalLM(tiny_config(**sizes, vocab_size=max(len(tokenizer), tiny_config().vocab_size)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3, weight_decay=0.0)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
    for _ in range(steps):
        ids = torch.tensor([make_trace() for _ in range(32)])
        model(input_ids=ids, labels=ids).loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()

    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return folder


def write_tasks(path: Path, count: int = 400) -> Path:
    generator = random.Random(1)
    drawers = generator.choices("abcd", k=count)
    rows = [{"prompt": f"{d}?", "completion": hide_digits(seed)[d], "seed": seed} for seed, d in enumerate(drawers)]
    return write_jsonl(path, rows)


def make_job(model: Path, folder: Path, name: str, **changes):
    method = {"name": "grpo", "environment": f"{HERE}:Drawers", "rewards": ["exact_match"], "num_prompts": 4}
    method |= {"num_generations": 4, "max_completion_length": 24, "max_tool_calling_iterations": 1}
    settings = {"method": method, "data__eval": {"split": 0.25, "by": "seed"}, "data__max_length": 64}
    settings |= {"train__learning_rate": 3e-3, "train__max_steps": 4, "evaluate__max_examples": 4}
    settings |= {"train__per_device_train_batch_size": 8, "resources__cpus_per_worker": 1}
    return tiny_job(model, write_tasks(folder / "tasks.jsonl"), folder / "store", name=name, **settings | changes)
