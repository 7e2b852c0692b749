"""Resolution of a step: substitutes its dependencies' outputs into its config, and computes its cache key."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, TypeVar

from lmray.config import Config, Document, decode, dump_for_run_key, dump_written
from lmray.config.paths import list_paths
from lmray.config.tree import remove_value
from lmray.context import Result
from lmray.job import Job, PipelineJob
from lmray.job.graph import REFERENCE, find_references
from lmray.job.inputs import Identity
from lmray.result_details import BatchDetails
from lmray.store.runs.mirror import is_synced
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.files import sha256_json
from lmray.store.storage.store import run_folder

C = TypeVar("C", bound=Config)
_JOB_PLACEMENT = ("name", "storage", "resources", "sharding", "report_to", "max_concurrent_trials")
PLACEMENT = (*_JOB_PLACEMENT, *(f"job.{name}" for name in _JOB_PLACEMENT))
"""Fields of a job, or of a sweep's inner job, that do not affect its result."""
_RUN_PATH = re.compile(r"\$\{\s*steps\.(?P<step>[^.]+)\.run\s*\}(?P<trial>/trials/[^/]+)?/+(?P<folder>[^/]+)")
"""A path into the run of a step, or of one of its trials."""


def step_job(job: PipelineJob, name: str) -> Job:
    """The job of step `name` in the pipeline's store, with references unresolved."""
    inner = job.steps[name].job
    assert inner is not None
    return inner.model_copy(update={"storage": job.storage})


def prefix_overrides(text: str, job: PipelineJob, name: str) -> str:
    """`text`, a message about the job of step `name`, with its overrides as the pipeline's command takes them."""
    inner = job.steps[name].job
    if inner is None:
        return text
    key = rf"(?:{'|'.join(type(inner).model_fields)})(?:\.\w+)*="

    def prefix(span: re.Match[str]) -> str:
        if not re.match(f"`'?{key}", span[0]):  # such as a whole command
            return span[0]
        return re.sub(rf"(?<=[`' ])(?={key})", f"steps.{name}.job.", span[0])

    return re.sub(r"`[^`]*`", prefix, text)


def download_named_folders(job: PipelineJob, config: Config) -> None:
    """Downloads the folders that the unresolved `config` names in other steps' runs, like `${steps.train.run}/adapter`.
    This machine's mirror of a run in a bucket otherwise lacks the weights."""
    for _, text, annotation in list_paths(config):
        path = None if annotation.is_output else _RUN_PATH.match(text)
        if path is not None and is_synced([path["folder"]]):
            source = step_job(job, path["step"])
            storage = open_run_storage(source, f"runs/{source.name}{path['trial'] or ''}")
            storage.localize(storage.folder / path["folder"])


def resolve_references(config: C, outputs: Mapping[str, Mapping[str, str]]) -> C:
    """`config` with its references replaced by the steps' `outputs`."""
    tree = dump_written(config)
    if not any(find_references(tree)):
        return config
    return decode(type(config), Document(f"step `{getattr(config, 'name', '')}`", _substitute(tree, outputs)))


def _substitute(tree: object, outputs: Mapping[str, Mapping[str, str]]) -> Any:
    if isinstance(tree, str):
        return REFERENCE.sub(lambda match: _look_up(match[1], outputs), tree)
    if isinstance(tree, dict):
        return {key: _substitute(value, outputs) for key, value in tree.items()}
    return [_substitute(value, outputs) for value in tree] if isinstance(tree, list) else tree


def _look_up(reference: str, outputs: Mapping[str, Mapping[str, str]]) -> str:
    _, step, output = reference.strip().split(".")
    return outputs[step][output]


def extract_outputs(result: Result) -> dict[str, str]:
    """The outputs of `result` that later steps can reference."""
    details = BatchDetails.from_json(result.details)
    outputs = {"run": result.run, "artifact": result.artifact, "answers": details.answers, "data": details.data}
    return {name: str(value) for name, value in outputs.items() if value}


def compute_step_key(config: Config, dependency_keys: Mapping[str, str], inputs: Mapping[str, Identity]) -> str:
    """The id of a new or changed step, which differs with its config, its dependencies' keys and its `inputs`. An
    unchanged step keeps its stored key."""
    tree = dump_for_run_key(config)
    for key in PLACEMENT:
        remove_value(tree, tuple(key.split(".")))
    digests = {field: identity.digest for field, identity in inputs.items()}
    return sha256_json([tree, dict(dependency_keys), digests])


def export_folder(job: PipelineJob, name: str) -> Path:
    export = job.steps[name].export
    assert export is not None
    return Path(export.folder).expanduser() if export.folder else run_folder(job) / name
