"""The ending of a training job: verifying, quantizing, scoring and registering the saved model.

This module tells the settings of the ending from the settings that decide the weights, and says which workers the
ending needs. It imports no torch, since a job's supervisor asks it too.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from lmray.components.tasks.base import Task
from lmray.components.tasks.retention import Retention
from lmray.config import dump_for_run_key
from lmray.job.base import EvaluateArgs
from lmray.job.changes import SOURCES, list_changes
from lmray.job.inputs import Input, list_unplanned_inputs
from lmray.job.train import TrainArgs, TrainJob
from lmray.result_details import ModelDetails
from lmray.scheduling.resources.spec import ONE_WORKER

EVALUATE_PREFIX = "evaluate."
Fields = Mapping[str, Any]
"""Job fields by dotted key, as in a plan's `fields`."""


def flatten_fields(tree: object, prefix: str = "") -> dict[str, Any]:
    if not isinstance(tree, dict):
        return {prefix[:-1]: tree}
    fields = {}
    for key, inner in tree.items():
        fields |= flatten_fields(inner, f"{prefix}{key}.")
    return fields


def reset_changeable_fields(fields: Fields, job: TrainJob, *, has_all_references: bool = True) -> dict[str, Any]:
    """`fields` with the default of every setting that leaves the weights of `job` alone.

    Args:
        fields: The fields of `job`, or of the stored run that `job` is to resume.
        has_all_references: Whether all validation rows have a reference answer. If not, one task may narrow the rows
            of the other tasks.
    """
    reset = {key: value for key, value in fields.items() if not key.startswith(EVALUATE_PREFIX)}
    reset |= flatten_fields(dump_for_run_key(EvaluateArgs()), EVALUATE_PREFIX)
    reset["train.save_steps"] = TrainArgs.model_fields["save_steps"].default
    if not (job.train.load_best_model_at_end or job.train.early_stopping_patience):
        reset["train.eval_steps"] = None

    # These settings are read by the validations during training, which may select the best step.
    kept = []
    if job.method.rollout_config is not None:
        kept += ["evaluate.base", "evaluate.max_examples"]
    task = job.validation_task
    if task is not None:
        kept += ["evaluate.max_examples", "evaluate.tasks"]
        if task.generates:
            kept += ["evaluate.max_new_tokens", "evaluate.temperature"]
    reset |= {key: fields[key] for key in kept if key in fields}

    if task is not None and has_all_references:
        reset["evaluate.tasks"] = [one for one in reset["evaluate.tasks"] if _get_task_name(one) == task.name]
    return reset


def _get_task_name(task: str | Mapping[str, Any]) -> str:
    return task if isinstance(task, str) else task["name"]


def list_ending_inputs(job: TrainJob) -> list[Input]:
    """The files and the code that only the ending reads, such as the corpus of a task."""
    inputs = [one for one in list_unplanned_inputs(job) if one.field.startswith(EVALUATE_PREFIX)]
    if job.validation_task is None:
        return inputs
    index = job.evaluate.tasks.index(job.validation_task)
    return [one for one in inputs if not one.field.startswith(f"evaluate.tasks.{index}.")]


def has_same_evaluation(job: TrainJob, stored: Fields, *, may_move: bool = True) -> bool:
    """Whether the plan with the `stored` fields has the `evaluate` section of `job`. With `may_move`, a task's data may
    lie elsewhere now, and the caller compares it by content."""
    before = {key: value for key, value in stored.items() if key.startswith(EVALUATE_PREFIX)}
    now = flatten_fields(dump_for_run_key(job)["evaluate"], EVALUATE_PREFIX)
    return not list_changes(before, job, now=now, ignore=SOURCES if may_move else ())


def has_same_output(job: TrainJob, result: Mapping[str, Any], stored_job: Mapping[str, Any] | None) -> bool:
    """Whether a finished run has made all that the `output` of `job` asks for. `result` is the content of the run's
    `result.json`, and `stored_job` the content of its `job.yaml`, if it has one."""
    if ModelDetails.from_json(result.get("details")).quantize != job.quantization_settings:
        return False
    if job.output is None or not job.output.registry:
        return True
    if (result.get("artifact") or "").partition("@")[0] != job.output.artifact:
        return False
    return stored_job is None or (stored_job.get("output") or {}).get("merge_base") == job.output.merge_base


def needs_forward_only(task: Task) -> bool:
    """Whether the task needs only losses or log-likelihoods, which a sharded model can compute."""
    return task.needs in ("loss", "choices", "decisions") or isinstance(task, Retention)


def evaluates_on_shards(job: TrainJob, loading: str) -> bool:
    """Whether the ranks run such tasks together. They need weights that they can load again by part."""
    is_converted = job.artifact_kind == "model" and (job.method.prunes or not job.method.is_generative)
    is_restorable = job.adapter.artifact_kind == "model" or not job.adapter.changes_base
    return loading == "by part" and is_restorable and not is_converted and not job.quantize


def has_sharded_tasks(job: TrainJob, loading: str) -> bool:
    return evaluates_on_shards(job, loading) and any(map(needs_forward_only, job.evaluate.tasks))


def narrow_to_ending(job: TrainJob, loading: str) -> TrainJob:
    """`job` with only the workers that its ending needs. `loading` is that of the job's plan.

    That is one worker, unless the shards compute a task, or an engine may split the model over the workers' GPUs.
    """
    changes: dict[str, object] = {"rollout_workers": 0, "gpus_per_rollout_worker": None}
    has_gpu_engine = job.evaluate.engine is not None and job.resources.num_gpus > 0
    if not (has_gpu_engine or has_sharded_tasks(job, loading)):
        changes["workers"] = ONE_WORKER
    return job.model_copy(update={"resources": job.resources.model_copy(update=changes)})
