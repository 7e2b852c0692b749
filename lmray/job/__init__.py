"""The job types: frozen descriptions of what to run, one file per kind, composed of the components' base classes.

`kind:` selects one. A job is picklable and comparable, and decodes from the tree that `dump_written` returns. The types
of its sections are re-exported here.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from lmray.components.adapters.base import Adapter
from lmray.components.methods.base import Method
from lmray.components.optim.base import OptimizerConfig
from lmray.components.recipes.base import Recipe
from lmray.components.schedules.base import Schedule
from lmray.components.sharding.base import Sharding
from lmray.components.tasks.base import Task
from lmray.components.trackers.base import Tracker
from lmray.config import Document, decode, dump_written, read_document, with_overrides
from lmray.config.endpoint import Autoscaling, Http
from lmray.config.generation import OutputFiles, SamplingArgs
from lmray.config.monitor import Monitor
from lmray.config.paths import decoding_file_in, resolve_beside_job
from lmray.config.reader import Reading
from lmray.config.search import SchedulerConfig, SearchConfig, Seed, Space
from lmray.data.spec import DataSpec, PromptSpec
from lmray.errors import ConfigError, did_you_mean
from lmray.inference.engines.base import EngineConfig
from lmray.inference.output.filters.base import TextFilter
from lmray.job.base import EvaluateArgs, Job, Output
from lmray.job.evaluate import EvaluateJob, Target
from lmray.job.federate import FederateJob, Planning, Privacy, Protection, Site, Superlink
from lmray.job.generate import GenerateJob
from lmray.job.pipeline import Export, PipelineJob, Promotion, Step
from lmray.job.serve import EndpointMonitor, ScheduledEvaluation, ServeJob
from lmray.job.stored import StoredJob, restore_job
from lmray.job.sweep import SweepJob
from lmray.job.synthesize import BatchJob, RealData, RowFilters, SynthesisOutput, SynthesizeJob, TeacherSampling
from lmray.job.train import Fraction, TrainArgs, TrainJob
from lmray.models.spec import ModelSpec
from lmray.scheduling.resources.spec import Resources
from lmray.store.artifacts.served import AdapterCache, ServedAdapter
from lmray.store.storage.urls import restore_urls
from lmray.store.upgrade.jobs import is_job_record, upgrade_job

__all__ = [
    "KINDS",
    "Adapter",
    "AdapterCache",
    "Autoscaling",
    "BatchJob",
    "DataSpec",
    "EndpointMonitor",
    "EngineConfig",
    "EvaluateArgs",
    "EvaluateJob",
    "Export",
    "FederateJob",
    "Fraction",
    "GenerateJob",
    "Http",
    "Job",
    "Method",
    "ModelSpec",
    "Monitor",
    "OptimizerConfig",
    "Output",
    "OutputFiles",
    "PipelineJob",
    "Planning",
    "Privacy",
    "Promotion",
    "PromptSpec",
    "Protection",
    "RealData",
    "Recipe",
    "Resources",
    "RowFilters",
    "SamplingArgs",
    "Schedule",
    "ScheduledEvaluation",
    "SchedulerConfig",
    "SearchConfig",
    "Seed",
    "ServeJob",
    "ServedAdapter",
    "Sharding",
    "Site",
    "Space",
    "Step",
    "Superlink",
    "SweepJob",
    "SynthesisOutput",
    "SynthesizeJob",
    "Target",
    "Task",
    "TeacherSampling",
    "TextFilter",
    "Tracker",
    "TrainArgs",
    "TrainJob",
    "decode_job",
    "load",
    "open_stored_job",
]

KINDS: dict[str, type[Job]] = {
    "train": TrainJob,
    "evaluate": EvaluateJob,
    "sweep": SweepJob,
    "federate": FederateJob,
    "serve": ServeJob,
    "generate": GenerateJob,
    "synthesize": SynthesizeJob,
    "pipeline": PipelineJob,
}


def load(path: str | Path, *overrides: str) -> Any:
    """Loads a job file, and returns the job of the file's `kind`.

    Args:
        path: The job file. Relative paths in it resolve against the working directory, then against the file's folder.
        *overrides: Changes to the file's values, each written as `a.b=value`.

    Raises:
        ConfigError: The job is invalid. The error lists every problem.
    """
    document = read_document(path, JOB_READING)
    document = with_overrides(document, overrides, find_job_class(document.tree))
    with decoding_file_in(Path(path).parent):
        job = decode_job(document)
    resolved = resolve_beside_job(job, document)
    return job.changed(resolved) if resolved else job


def open_stored_job(document: Document) -> Document:
    """Returns the `document` of a job file as a user would write it today. That changes only a file which lmray has
    stored, such as the `job.yaml` of a run: it gets every value that the run had, and none of the record's own keys."""
    path = Path(document.source)
    if not is_job_record(document.tree, path.name):
        return document

    values, written = upgrade_job(_restore_urls(document).tree, document.source)
    tree = values
    kind = KINDS.get(str(values.get("kind")))
    if kind is not None:
        with suppress(ConfigError), decoding_file_in(path.parent):  # an override may still mend the job
            tree = dump_written(restore_job(kind, StoredJob(values, tuple(written)), document))
    return Document(document.source, tree, document.lines)


def _restore_urls(document: Document) -> Document:
    """A stored job, a report and a hint have short forms of URLs, which lead back to the whole URLs in their store."""
    storage = document.tree.get("storage")
    tree = restore_urls(document.tree, storage if isinstance(storage, str) else None, Path(document.source))
    return document if tree == document.tree else Document(document.source, tree, document.lines)


def find_job_class(tree: Mapping[str, Any]) -> type[Job]:
    """The class of the job that `tree` describes. A sweep's job and a parent file may lack the `kind`."""
    return KINDS.get(str(tree.get("kind")), TrainJob)


JOB_READING = Reading(open_stored_job, find_job_class)


def decode_job(document: Document) -> Any:
    """The job that `document` describes; its `kind` selects the type."""
    document = _restore_urls(document)
    kind = document.tree.get("kind")
    if kind is None:
        raise ConfigError(
            document.source, "has no `kind`", allowed=", ".join(KINDS), hint="start it with `kind: train`"
        )
    if not isinstance(kind, str) or kind not in KINDS:
        where = f"{document.where(('kind',))}: kind"
        raise ConfigError(
            where, f"unknown kind `{kind}`", allowed=", ".join(KINDS), hint=did_you_mean(str(kind), KINDS)
        )
    return decode(KINDS[kind], document)
