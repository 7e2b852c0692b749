"""OpenAI's objects for a job, its events and its checkpoint, from the job's record and its run's event log."""

from __future__ import annotations

import heapq
import json
import math
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any

from lmray.store.runs.event_segments import read_event_log
from lmray.store.storage.store import Store
from lmray.teams.fine_tuning.record import FineTuningRecord
from lmray.teams.fine_tuning.request import SupervisedHyperparameters
from lmray.teams.paging import PageQuery
from lmray.teams.records import RANDOM_DIGITS, format_time

METRIC_NAMES = {
    "train.loss": "train_loss",
    "train.reward": "train_mean_reward",
    "eval.loss": "valid_loss",
    "eval.reward": "valid_mean_reward",
    "eval.preference_accuracy": "valid_preference_accuracy",
    "train.learning_rate": "learning_rate",
}
"""lmray's metrics -> their names in events and in the results file."""
NUM_PACE_STEPS = 20
"""The latest steps, from which the end is estimated."""
Step = Mapping[str, Any]


def read_steps(store: Store, record: FineTuningRecord) -> Iterator[Step]:
    """The steps of the job's run, newest first, each parsed on demand."""
    log = read_event_log(store, f"runs/{record.run_name}") if record.total_steps is not None else b""
    for line in reversed(log.splitlines()):
        with suppress(ValueError):  # it is being written, or was cut by a kill
            yield json.loads(line)


def select_metrics(step: Step) -> dict[str, float]:
    """A step's metrics under their names in the API. The validation loss is always that of the whole set."""
    metrics = {name: step[key] for key, name in METRIC_NAMES.items() if math.isfinite(step.get(key, math.nan))}
    return metrics | ({"full_valid_loss": metrics["valid_loss"]} if "valid_loss" in metrics else {})


def to_job_object(store: Store, record: FineTuningRecord) -> dict[str, Any]:
    """The `fine_tuning.job` object. Reads the run's log only while the job is unfinished."""
    request = record.request
    model = record.model_ref
    method = record.request.method
    latest = [] if record.is_finished else list(islice(read_steps(store, record), NUM_PACE_STEPS))
    hyperparameters = request.requested | record.hyperparameters
    settings = method.settings.model_dump() | {"hyperparameters": hyperparameters}
    extension = {
        "paused": record.paused,
        "why": "" if record.is_finished or record.paused else record.why,
        "step": latest[0]["step"] if latest else record.result_step,
        "total_steps": record.total_steps,
        "run": record.run_name,
        "artifact": model.artifact,
        "version": record.version,
        "production_model": model.format_name("production"),
    }
    return {
        "object": "fine_tuning.job",
        **record.model_dump(mode="json", include={"id", "created_at", "finished_at", "error"}),
        "status": "queued" if record.is_held_back else record.status,
        **record.model_dump(mode="json", include={"result_files", "trained_tokens"}),
        **request.model_dump(include={"model", "training_file", "validation_file", "metadata"}),
        "organization_id": record.team,
        "fine_tuned_model": record.version and model.format_name(record.version),
        "hyperparameters": {name: hyperparameters[name] for name in SupervisedHyperparameters.model_fields},
        "method": {"type": method.type, method.type: settings},
        "seed": record.seed,
        "estimated_finish": _estimate_finish(record, latest),
        "integrations": [],
        "user_provided_suffix": request.suffix or None,
        "lmray": request.lmray.model_dump() | extension,
    }


def _estimate_finish(record: FineTuningRecord, latest: list[Step]) -> int | None:
    """Estimates when a running job ends, as a Unix time: by the pace of the latest steps of this attempt, else by the
    preflight. Early stopping may end it sooner."""
    if record.status != "running" or record.total_steps is None:
        return None
    steps = [step for step in latest if step.get("attempt") == latest[0].get("attempt")]
    step_s = (record.estimated_s or 0.0) / record.total_steps
    if len(steps) > 1:
        step_s = (steps[0]["time"] - steps[-1]["time"]) / max(1, steps[0]["step"] - steps[-1]["step"])
    return math.ceil(time.time() + step_s * (record.total_steps - (steps[0]["step"] if steps else 0)))


def iterate_events(store: Store, record: FineTuningRecord, query: PageQuery) -> Iterator[dict[str, Any]]:
    """The `fine_tuning.job.event` objects after the cursor: the record's messages, and one for each step."""
    messages = (_make_event(one.time, 0, one.level, one.text, None) for one in reversed(record.messages))
    steps = (_make_step_event(step, record.total_steps) for step in read_steps(store, record))
    events = heapq.merge(messages, steps, key=lambda event: event["id"], reverse=True)
    return (event for event in (reversed([*events]) if query.is_ascending else events) if query.follows(event["id"]))


def _make_step_event(step: Step, total_steps: int | None) -> dict[str, Any]:
    metrics = select_metrics(step)
    labels = {"train_loss": "training loss", "train_mean_reward": "training reward"}
    labels |= {"valid_loss": "validation loss", "valid_mean_reward": "validation reward"}
    figures = ", ".join(f"{label}={metrics[name]:.4g}" for name, label in labels.items() if name in metrics)
    data = {"step": step["step"], "total_steps": total_steps, **metrics}
    return _make_event(step["time"], step["step"] + 1, "info", f"Step {step['step']}/{total_steps}: {figures}", data)


def _make_event(
    seconds: float, number: int, level: str, text: str, data: Mapping[str, object] | None
) -> dict[str, Any]:
    id = f"ftevent-{format_time(seconds)}{number:0{RANDOM_DIGITS}x}"
    content = {"level": level, "message": text, "type": "message" if data is None else "metrics", "data": data or {}}
    return {"object": "fine_tuning.job.event", "id": id, "created_at": int(seconds), **content}


def iterate_checkpoints(store: Store, record: FineTuningRecord, query: PageQuery) -> Iterator[dict[str, Any]]:
    """The `fine_tuning.job.checkpoint` objects, which OpenAI defines as models ready to use: only the result is one."""
    id = "ftckpt_" + record.id.removeprefix(record.prefix)
    if record.version is None or not query.follows(id):
        return
    step = next((step for step in read_steps(store, record) if step["step"] == record.result_step), {})
    yield {
        "object": "fine_tuning.job.checkpoint",
        "id": id,
        "created_at": record.finished_at,
        "fine_tuned_model_checkpoint": record.model_ref.format_name(record.version),
        "fine_tuning_job_id": record.id,
        "step_number": record.result_step,
        "metrics": {"step": record.result_step, **select_metrics(step)},
    }
