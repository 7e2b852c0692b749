"""lmray: LLM fine-tuning, hyperparameter search and serving on Ray, through one job API.

The public names are bound on first use, so that `import lmray` loads neither torch nor Ray.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from lmray.api.data import dataset
    from lmray.api.jobs import check, new_job, run, submit
    from lmray.api.model import Model, open_model
    from lmray.api.results import JobResult, Plan
    from lmray.api.submitted import SubmittedJob
    from lmray.api.versions import Version, compare, list_versions, rollback
    from lmray.job import (
        EvaluateJob,
        FederateJob,
        GenerateJob,
        Job,
        PipelineJob,
        ServeJob,
        SweepJob,
        SynthesizeJob,
        TrainJob,
        load,
    )
    from lmray.on_ray.tune.schedulers import SizeScheduler
    from lmray.on_ray.tune.staged_searcher import StagedSearcher
    from lmray.on_ray.tune.trainable import trainable

__version__ = "0.6.0.dev0"
__all__ = [
    "EvaluateJob",
    "FederateJob",
    "GenerateJob",
    "Job",
    "JobResult",
    "Model",
    "PipelineJob",
    "Plan",
    "ServeJob",
    "SizeScheduler",
    "StagedSearcher",
    "SubmittedJob",
    "SweepJob",
    "SynthesizeJob",
    "TrainJob",
    "Version",
    "__version__",
    "check",
    "compare",
    "dataset",
    "list_versions",
    "load",
    "new_job",
    "open_model",
    "rollback",
    "run",
    "submit",
    "trainable",
]

_MODULES = {
    "EvaluateJob": "lmray.job",
    "FederateJob": "lmray.job",
    "GenerateJob": "lmray.job",
    "Job": "lmray.job",
    "JobResult": "lmray.api.results",
    "Model": "lmray.api.model",
    "PipelineJob": "lmray.job",
    "Plan": "lmray.api.results",
    "ServeJob": "lmray.job",
    "SizeScheduler": "lmray.on_ray.tune.schedulers",
    "StagedSearcher": "lmray.on_ray.tune.staged_searcher",
    "SubmittedJob": "lmray.api.submitted",
    "SweepJob": "lmray.job",
    "SynthesizeJob": "lmray.job",
    "TrainJob": "lmray.job",
    "Version": "lmray.api.versions",
    "check": "lmray.api.jobs",
    "compare": "lmray.api.versions",
    "dataset": "lmray.api.data",
    "list_versions": "lmray.api.versions",
    "load": "lmray.job",
    "new_job": "lmray.api.jobs",
    "open_model": "lmray.api.model",
    "rollback": "lmray.api.versions",
    "run": "lmray.api.jobs",
    "submit": "lmray.api.jobs",
    "trainable": "lmray.on_ray.tune.trainable",
}
_TUNE_NAMES = ("SizeScheduler", "StagedSearcher", "trainable")
"""The client cannot import these."""


def __getattr__(name: str) -> Any:
    if name in _TUNE_NAMES:
        import_module("lmray.config.installation").require_full_install(f"lmray.{name}", instead="")
    if name in _MODULES:
        return getattr(import_module(_MODULES[name]), name)
    raise AttributeError(f"module 'lmray' has no attribute {name!r}")


def __dir__() -> list[str]:
    names = {*globals(), *__all__}
    if import_module("lmray.config.installation").is_client_only():  # `help(lmray)` imports every listed name
        names -= set(_TUNE_NAMES)
    return sorted(names)
