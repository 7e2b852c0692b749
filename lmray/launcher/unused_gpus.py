"""The warning for a job that computes on CPUs although GPUs are available."""

from __future__ import annotations

from lmray.common.logs import get_logger
from lmray.job import FederateJob, Job, PipelineJob, ServeJob, SweepJob
from lmray.job.synthesize import has_server_teacher

logger = get_logger(__name__)


def warn_of_unused_gpus(job: Job, num_gpus: float, *, place: str) -> None:
    """Logs a warning if `job` computes on CPUs, although `place` has `num_gpus` that it could use."""
    request = job.request_resources()
    engine = getattr(job, "engine", None)
    is_remote = has_server_teacher(job) or (engine is not None and not engine.loads_job_model)
    # A label selector has chosen the job's nodes, and sites behind Flower have hardware of their own.
    has_chosen_nodes = bool(request.label_selector) or (isinstance(job, FederateJob) and job.superlink is not None)
    if num_gpus < 1 or request.gpus or not request.workers or is_remote or has_chosen_nodes:
        return

    settings = " ".join(_list_gpu_settings(job))
    logger.warning(f"`{job.name}` runs on CPUs, although {place} has {int(num_gpus)} GPU(s): set `{settings}`")


def _list_gpu_settings(job: Job) -> list[str]:
    """The overrides that give the workers of `job` GPUs."""
    setting = "resources.gpus_per_worker=auto"
    if isinstance(job, SweepJob):
        return [f"job.{setting}"]
    if isinstance(job, FederateJob):
        return [f"sites.{index}.gpus=1" for index in range(len(job.sites))]
    if isinstance(job, ServeJob):
        return [setting, *(f"models.{index}.{setting}" for index, model in enumerate(job.models) if model.resources)]
    if isinstance(job, PipelineJob):
        jobs = {name: step.job for name, step in job.steps.items() if step.job is not None}
        return [
            f"steps.{name}.job.{inner}" for name, step_job in jobs.items() for inner in _list_gpu_settings(step_job)
        ]
    return [setting]
