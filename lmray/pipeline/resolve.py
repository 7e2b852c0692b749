"""What a step becomes once the steps before it are done: its job with their results in it, and what tells it from
another."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, TypeVar

from lmray.config import Config, Document, decode, dump, identity
from lmray.config.paths import entry_file, files_matching, paths
from lmray.context import Result
from lmray.job import Job, PipelineJob
from lmray.job.graph import REFERENCE, references
from lmray.storage.files import sha256_json
from lmray.storage.store import run_folder

C = TypeVar("C", bound=Config)
PLACEMENT = ("name", "storage", "resources", "sharding", "report_to", "max_concurrent_trials")
"""Fields of a job, or of the one that a sweep varies, that do not change what it computes."""


def step_job(job: PipelineJob, name: str) -> Job:
    """The job of step `name` in the pipeline's store, references as they are written."""
    own = job.steps[name].job
    assert own is not None
    return own.model_copy(update={"storage": job.storage})


def filled(config: C, gives: Mapping[str, Mapping[str, str]]) -> C:
    """`config` with what each step gave in the place of its references."""
    tree = dump(config)
    if not any(references(tree)):
        return config
    return decode(type(config), Document(f"step `{getattr(config, 'name', '')}`", _filled(tree, gives)))


def _filled(tree: Any, gives: Mapping[str, Mapping[str, str]]) -> Any:
    if isinstance(tree, str):
        return REFERENCE.sub(lambda found: _given(found[1], gives), tree)
    if isinstance(tree, dict):
        return {key: _filled(value, gives) for key, value in tree.items()}
    return [_filled(value, gives) for value in tree] if isinstance(tree, list) else tree


def _given(reference: str, gives: Mapping[str, Mapping[str, str]]) -> str:
    _, step, what = reference.strip().split(".")
    return gives[step][what]


def given_by(result: Result) -> dict[str, str]:
    """What later steps may refer to."""
    found = {"run": result.run, "artifact": result.artifact, "answers": result.details.get("answers")}
    return {name: str(value) for name, value in found.items() if value}


def key_of(config: Config, before: Mapping[str, str]) -> str:
    """Digest of what a step does, of the files that it reads as they look, and of the keys of the steps `before` it."""
    tree = identity(config)
    for part in (tree, tree.get("job")):
        if isinstance(part, dict):
            for name in PLACEMENT:
                part.pop(name, None)
    return sha256_json([tree, _stamps(config), sorted(before.items())])


def _stamps(config: Config) -> list[tuple[str, int, int]]:
    """Name, size and time of the last change of every file that `config` names: cheap, and where they deceive, the run
    of the step itself knows whether its data is another."""
    found = []
    for _, text, mark in paths(config):
        path = Path(entry_file(text) or text).expanduser()
        if not mark.is_made and not text.startswith("${"):
            files = path.rglob("*") if path.is_dir() else [path, *files_matching(path)]
            found += [(one.name, (facts := one.stat()).st_size, facts.st_mtime_ns) for one in files if one.is_file()]
    return sorted(found)


def export_folder(job: PipelineJob, name: str) -> Path:
    """Where the step `name` writes an artifact to."""
    export = job.steps[name].export
    assert export is not None
    return Path(export.folder).expanduser() if export.folder else run_folder(job) / name
