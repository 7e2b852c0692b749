"""The warnings of a training plan: settings that are valid, but probably unintended."""

from __future__ import annotations

from collections.abc import Iterator

from lmray.components.sharding.base import Sharding
from lmray.errors import ConfigError
from lmray.job import TrainJob
from lmray.models.loading.bucket_models import CHECKSUMS, find_remote_file
from lmray.models.loading.hub_models import list_shards
from lmray.models.loading.source import ResolvedModel
from lmray.train.planning.calibration import find_calibration_warnings
from lmray.train.planning.data_facts import find_data_warnings
from lmray.train.planning.facts import DataFacts
from lmray.train.planning.label_facts import find_label_warnings
from lmray.train.planning.parts import find_part_warnings
from lmray.train.planning.placement import Planner
from lmray.train.planning.precision import find_precision_warnings
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.planning.pruning import find_pruning_warnings
from lmray.train.planning.recurrent import find_recurrent_warnings
from lmray.train.planning.references import find_reference_warnings
from lmray.train.planning.rollouts import find_rollout_warnings
from lmray.train.planning.schedule import describe_workload, find_rate_warnings
from lmray.train.planning.seen_rows import find_seen_warnings
from lmray.train.planning.untrained_tokens import find_untrained_token_warnings


def find_warnings(
    job: TrainJob, planner: Planner, sharding: Sharding, data: DataFacts, *, dtype_reason: str, rows_per_step: int
) -> tuple[str, ...]:
    """The plan's `warnings`. `dtype_reason`: why the plan has its dtype."""
    teacher_type = None
    if planner.prepared.teacher is not None:
        teacher_type = planner.prepared.teacher.get_shape(planner.dtype).model_type

    return (
        *find_precision_warnings(job, planner.machines, dtype=planner.dtype, reason=dtype_reason),
        *_find_job_warnings(job, sharding),
        *find_rate_warnings(job, describe_workload(job, data, planner.shape.base)),
        *_find_checksum_warnings(planner.prepared.model),
        *_find_rope_warnings(job, planner.prepared),
        *find_untrained_token_warnings(job, planner.prepared),
        *find_part_warnings(job, planner.prepared, planner.shape),
        *find_recurrent_warnings(job, planner.shape.model_type, planner.machines, teacher_type=teacher_type),
        *find_calibration_warnings(job, planner.prepared, planner.shape),
        *find_pruning_warnings(job, planner.shape),
        *find_rollout_warnings(job, planner.shape, rows_per_step),
        *find_reference_warnings(job, has_references=bool(planner.prepared.references)),
        *find_data_warnings(data),
        *find_seen_warnings(data.seen),
        *find_label_warnings(job, data),
    )


def _find_checksum_warnings(model: ResolvedModel) -> Iterator[str]:
    folder = model.origin or model.folder
    files = (find_remote_file(folder / name) for name in list_shards(folder))
    if any(file is not None and file.sha256 is None for file in files):
        found = f"`{model.source}` has no {CHECKSUMS}, so this run and its adapter fit only this upload of the weights"
        yield f"{found}: before the first training on it, run `sha256sum *.safetensors > {CHECKSUMS}` and upload that"


def _find_rope_warnings(job: TrainJob, prepared: PreparedTraining) -> Iterator[str]:
    if job.model.rope_scaling is None:
        return
    try:
        job.model.rope_scaling.check_savable(prepared.load_config(job))
    except ConfigError as error:
        yield f"with this `model.rope_scaling` the adapter cannot be merged: {error.found}"


def _find_job_warnings(job: TrainJob, sharding: Sharding) -> Iterator[str]:
    if job.model.trust_remote_code:
        yield f"Python code shipped with `{job.model.source}` runs on every worker: `model.trust_remote_code` is true"
    yield from job.method.warnings()
    decides = job.fits_head if job.method.pooling else job.data.question is not None
    if decides and all(task.needs != "decisions" for task in job.evaluate.tasks):
        yield "the decisions will not be calibrated: the task `decision` in `evaluate.tasks` fits their temperature"

    optimizer = job.train.optim
    schedule = job.train.lr_scheduler_type.name
    if optimizer.is_schedule_free and schedule != "constant":
        found = f"`{optimizer.name}` averages weights in place of a schedule, and `{schedule}` lowers its learning rate"
        yield f"{found}: set `train.lr_scheduler_type: constant`"

    if not sharding.can_resume:
        yield "sharding: with `nvme` a failure ends the run; with `cpu` it resumes from its checkpoint"
