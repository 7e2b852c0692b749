"""A tiny job for each kind of task that can run at the validations."""

from __future__ import annotations

import zlib
from pathlib import Path

from lmray.components.tasks.base import Task
from lmray.job import TrainJob
from lmray.testing.families import tiny_family_folder, write_image_rows
from lmray.testing.jobs import tiny_job, write_jsonl
from tests import pooling_models

FIELD = "train.metric_for_best_model"
TEAMS = ("card", "loan", "pay")
TASKS = {
    "decisions": ("decision", "log_loss"),
    "text": ("chrf", "chrf"),
    "pairs": ("chrf", "chrf"),
    "images": ("chrf", "chrf"),
    "choices": ("multiple_choice", "multiple_choice"),
    "encoder": ("retrieval", "ndcg_at_10"),
    "reranker": ("retrieval", "mrr"),
}


class Checksum(Task):
    """Changes if any row gets another completion, where a real task would give a tiny model 0 throughout."""

    needs = "answers"
    metrics = ("checksum",)

    def score(self, example, completion):
        return {"checksum": zlib.crc32(f"{example.where} {completion}".encode()) / 2**32 if completion else 0.0}


def make_job(kind: str, model: Path, folder: Path, *, num_rows: int = 44) -> TrainJob:
    """Six steps of four rows, with a validation after every second one."""
    task, metric = TASKS[kind]
    changes = {FIELD: metric, "train.eval_steps": 2, "train.max_steps": 6, "train.per_device_train_batch_size": 4}
    changes["evaluate"] = {"tasks": [task], "base": False, "max_new_tokens": 6}
    if task == "retrieval":
        pooling = pooling_models.save_model(folder / "model", kind)
        return pooling_models.make_job(pooling, folder / "store").changed(changes)

    data = folder / "rows.jsonl"
    changes["data.eval"] = {"split": 0.25, "by": None}
    if kind == "images":
        model = tiny_family_folder(folder / "model", "idefics3")
        write_image_rows(data, [[1, 2], [], [3], [], []])
        changes["data.eval"] = {"split": None, "by": None, "sources": [{"source": str(data)}]}
        changes["data.score_seen_rows"] = True
    else:
        write_jsonl(data, [_make_row(kind, index) for index in range(num_rows)])

    if kind == "decisions":
        mapping = {"name": "decision", "input": "prompt", "label": "completion", "instructions": "Team?"}
        mapping |= {"choices": TEAMS, "list_choices": False}
        changes["data.train"] = [{"source": str(data), "mapping": mapping}]
    if kind == "pairs":
        changes["method"] = "dpo"
    return tiny_job(model, data, folder / "store").changed(changes)


def _make_row(kind: str, index: int) -> dict[str, object]:
    prompt = f"{index} " + "xyz"[index % 3] * 12
    if kind == "pairs":
        return {"prompt": prompt, "chosen": TEAMS[index % 3], "rejected": "no"}
    return {"prompt": prompt, "completion": TEAMS[index % 3], "choices": TEAMS}
