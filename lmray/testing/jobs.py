"""Small jobs on a tiny model, as starting points for tests."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, TypeVar

from lmray.config import Document, decode
from lmray.config.plugins import allow_plugins
from lmray.config.tree import set_value
from lmray.context import LocalContext, Result
from lmray.job import GenerateJob, TrainJob
from lmray.store.metrics.events import read_events
from lmray.store.run_folder import RunFolder
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.store import run_folder
from lmray.train.program import train

J = TypeVar("J", TrainJob, GenerateJob)
WORDS = ("red", "green", "blue", "赤", "緑", "青", "one", "two")


def tiny_rows(count: int = 24) -> list[dict[str, Any]]:
    """Returns `count` rows with prompts of different lengths and short completions, in English and Japanese."""
    return [
        {
            "prompt": f"say {WORDS[index % len(WORDS)]} " * (1 + index % 3),
            "completion": f"{WORDS[index % len(WORDS)]} {index % 5}",
            "topic": f"t{index % 6}",
        }
        for index in range(count)
    ]


def write_jsonl(path: Path, rows: list[dict[str, Any]]) -> Path:
    """Writes one JSON line per row."""
    path.write_text("".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows), encoding="utf-8")
    return path


def tiny_job(model: Path, data: Path, storage: Path | str, **changes: object) -> TrainJob:
    """Returns a LoRA training job of six steps on a CPU, which has no task and registers nothing.

    Args:
        model: The model's folder.
        data: The data file, whose rows have a short `prompt` and `completion`.
        storage: The folder or URL of the store.
        **changes: Other values for the job, with `__` for each dot of a key, such as `train__max_steps=2`.
    """
    split = {"split": 0.25, "by": "topic", "by_content": False}  # a few rows need exactly their fraction
    own_format = {"chat_template": None, "add_tokens": [], "chat_template_kwargs": {}}
    batch = {"per_device_train_batch_size": 4, "global_batch_size": None}
    schedule = {"num_train_epochs": 1.0, "eval_steps": None}
    tree = {
        "kind": "train",
        "name": "tiny",
        "storage": str(storage),
        "preemptible": False,
        "model": {"source": str(model), "dtype": "float32", **own_format},
        "data": {"train": [{"source": str(data)}], "eval": split, "max_length": 256},
        "method": "sft",
        "adapter": {"name": "lora", "r": 4, "lora_alpha": 8},
        "sharding": "single",
        "resources": {"gpus_per_worker": 0, "on_oom": "fail"},
        "output": None,
        "train": batch | {"learning_rate": 0.01, "max_steps": 6, "save_steps": 2} | schedule,
        "evaluate": {"tasks": []},
    }
    return _decode_with_changes(TrainJob, tree, changes)


def tiny_generate_job(model: Path, data: Path, storage: Path, **changes: object) -> GenerateJob:
    """Returns a greedy batch inference job with four rows per shard. The arguments are as in `tiny_job`."""
    tree = {
        "kind": "generate",
        "name": "batch",
        "storage": str(storage),
        "model": {"source": str(model), "dtype": "float32"},
        "data": {"sources": [{"source": str(data)}]},
        "engine": {"name": "native", "max_batch_size": 3, "max_adapters": 2, "max_length": 128},
        "sampling": {"max_tokens": 8},
        "output": {"shard_size": 4},
        "resources": {"cpus_per_worker": 1, "gpus_per_worker": 0},
    }
    return _decode_with_changes(GenerateJob, tree, changes)


def _decode_with_changes(kind: type[J], tree: dict[str, Any], changes: dict[str, Any]) -> J:
    document = Document("tiny job", tree)
    for key, value in changes.items():
        document = set_value(document, key.split("__"), value, f"change {key}")
    with allow_plugins():
        return decode(kind, document)


def run_here(job: TrainJob, scratch: Path, *, stop_at: int | None = None) -> Result:
    """Trains `job` in this process; `stop_at` requests a stop after that many steps of this attempt."""
    polls = iter(range(1, 10**9))
    storage = open_run_storage(job)
    stop = lambda: stop_at is not None and next(polls) >= stop_at  # noqa: E731
    context = LocalContext(storage.folder, scratch=scratch, stop=stop, run_storage=storage)
    with storage.syncing_up(context.retry):
        return train(job, context)


def curve(job: TrainJob, name: str = "train.loss") -> list[float]:
    """The values of metric `name` that the run of `job` reported, by step."""
    return [event[name] for event in read_events(run_folder(job) / RunFolder.EVENTS) if name in event]
