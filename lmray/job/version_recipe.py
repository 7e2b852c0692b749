"""Writes the recipe of a run, which each of its versions keeps, and compares a job's inputs with such a recipe.

Imports of readers are local, because a client loads this module too.
"""

from __future__ import annotations

import os
import platform
import re
import shlex
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from importlib import metadata
from pathlib import Path
from typing import Any, TypeVar

import lmray
from lmray.common.logs import get_logger
from lmray.common.redaction import redact_settings, shorten_url
from lmray.config import CHOSEN, dump
from lmray.config.annotations import join_place, walk_fields
from lmray.config.paths import exists_in, is_relative, list_paths
from lmray.config.plugins import DIGEST_KEY
from lmray.config.uploaded import find_uploaded_root
from lmray.errors import ArtifactError, ConfigError, LmrayError
from lmray.job.base import Job
from lmray.job.inputs import Input, identify_inputs, list_inputs, read_inputs
from lmray.job.local_files import is_local_path, list_uploaded_inputs
from lmray.job.stored import has_key, list_written_keys
from lmray.store.artifacts.version_recipe import RECIPE_FILE, RecordedInput, VersionRecipe, decode_recipe
from lmray.store.run_folder import RunFolder
from lmray.store.runs.git_commit import find_git_commit
from lmray.store.storage.files import sha256_file, sha256_json, write_atomic
from lmray.store.storage.urls import store_urls
from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.jobs import WRITTEN_KEY

AnyJob = TypeVar("AnyJob", bound=Job)
LIBRARIES = (
    *("torch", "transformers", "peft", "tokenizers", "datasets", "accelerate", "ray"),
    *("bitsandbytes", "deepspeed", "flash-attn", "liger-kernel", "vllm"),
)
"""The libraries that may change what a job computes."""
UPLOADS = "files"
"""The subfolder of a fetched recipe that holds the uploaded data."""
_FOREIGN_SETTINGS = ("engine", "extra_body")
"""The fields with settings that lmray passes on to another program. Its own fields take secrets from files."""
_HUB_DATASET = re.compile(r"(?P<id>hf:[^@:]+)(@[^:]+)?(?P<split>.*)")
_COMMIT = re.compile(r"[0-9a-f]{40}")
logger = get_logger(__name__)


def write_recipe(
    job: Job, folder: Path, *, facts: Mapping[str, Any] | None = None, model_revision: str | None = None
) -> None:
    """Writes the recipe of `job` into its run's `folder`. Call it after the run's inputs, and before its job.

    Args:
        facts: See `VersionRecipe.facts`.
        model_revision: The revision to which the job's model was resolved.
    """
    earlier = None
    with suppress(FileNotFoundError, ArtifactError):  # a corrupt file is replaced
        earlier = decode_recipe((folder / RECIPE_FILE).read_bytes(), RECIPE_FILE)

    inputs = _record_inputs(job, folder, earlier)
    if "model.source" in inputs and _COMMIT.fullmatch(model_revision or ""):
        inputs["model.source"] = replace(inputs["model.source"], revision=model_revision)

    root = _find_uploads(job)
    uploads = {}
    if root is not None:
        uploads = {place: sha256_file(file) for place, file in list_uploaded_inputs(job, root).items()}
    recipe = VersionRecipe(
        _record_job(job), inputs, paths=_locate_paths(job, root), uploads=uploads, facts=dict(facts or {})
    )

    # The code is that with which the run began. A later attempt may only score or register the model.
    if earlier is not None:
        recipe = replace(recipe, commit=earlier.commit, libraries=earlier.libraries)
    elif not (folder / RunFolder.JOB).is_file():  # else the run began without a recipe, with unknown code
        recipe = replace(recipe, commit=find_git_commit(), libraries=list_library_versions())
    write_atomic(folder / RECIPE_FILE, recipe.encode())


def _find_uploads(job: Job) -> Path | None:
    """The folder with the job's uploaded data: that of the recipe from which the job was made, or the submission's."""
    for _, text, _ in list_paths(job):
        for folder in Path(text).parents:
            if folder.name == UPLOADS and (folder.parent / RECIPE_FILE).is_file():
                return folder.resolve()
    return find_uploaded_root(Path.cwd())


def _record_job(job: Job) -> dict[str, Any]:
    """`job` as it is stored. What its plan has chosen counts as written, so that no later plan chooses again."""
    written = list_written_keys(job)
    for place, section, name in walk_fields(job):
        is_chosen = type(section).model_fields[name].json_schema_extra == CHOSEN.json_schema_extra
        if is_chosen and not has_key(written, join_place(place)):
            written.append(join_place(place))

    storage = job.storage or next((inner.storage for inner in job.list_inner_jobs()), None)
    values = store_urls(dump(job), storage)
    return with_format({**_redact_secrets(values), WRITTEN_KEY: written})


def _redact_secrets(tree: Any) -> Any:
    """`tree` without the secrets that the settings of an engine, a server or a plug-in may hold. Any other text, such
    as a template or a schema, stays as it is: it decides what the job trains."""
    if isinstance(tree, list):
        return [_redact_secrets(item) for item in tree]
    if not isinstance(tree, dict):
        return tree
    if DIGEST_KEY in tree:
        return redact_settings(tree)

    redacted = {}
    for key, value in tree.items():
        redacted[key] = redact_settings(value) if key in _FOREIGN_SETTINGS else _redact_secrets(value)
    return redacted


def _record_inputs(job: Job, folder: Path, earlier: VersionRecipe | None) -> dict[str, RecordedInput]:
    identities = read_inputs(folder) or {}
    recorded = {}
    for one in list_inputs(job):
        source = shorten_url(one.source)
        known = earlier.inputs.get(one.field) if earlier else None
        if one.field in identities and not _is_hub_dataset(one):
            recorded[one.field] = RecordedInput(source, identities[one.field].digest)
        elif one.is_planned and known is not None and known.digest and known.source == source:
            recorded[one.field] = known  # the run's plan has just found the input unchanged
        else:
            recorded[one.field] = RecordedInput(source, "")
            with suppress(LmrayError):  # if the run needs the input, it reports the error itself
                recorded[one.field] = _identify(one, job.storage)
    return recorded


def _is_hub_dataset(one: Input) -> bool:
    return one.category == "data" and one.source.startswith("hf:")


def _identify(one: Input, storage: str | None) -> RecordedInput:
    if one.data is None or not _is_hub_dataset(one):
        identity = identify_inputs([one], storage)[one.field]
        return RecordedInput(identity.source, identity.digest)

    from lmray.data.sources.content import open_for_hashing

    # A digest would read all rows, although the job may take only a few of them.
    opened = open_for_hashing(one.data)
    return RecordedInput(one.source, opened.commit or sha256_json(opened.inputs), opened.commit)


def _locate_paths(job: Job, root: Path | None) -> dict[str, str]:
    """See `VersionRecipe.paths`. `root` is the folder with the job's uploaded data, if it has one."""
    paths = {}
    for key, text, mark in list_paths(job):
        if mark.is_output or not is_local_path(text) or not exists_in(Path(), text):
            continue
        path = Path(os.path.abspath(text))
        if root is not None and path.resolve().is_relative_to(root):
            paths[key] = path.resolve().relative_to(root).as_posix()
        elif is_relative(text):
            paths[key] = str(path)
    return paths


def list_library_versions() -> dict[str, str]:
    versions = {"lmray": lmray.__version__, "python": platform.python_version()}
    for name in LIBRARIES:
        with suppress(metadata.PackageNotFoundError):
            versions[name] = metadata.version(name)
    return versions


def match_recipe(job: AnyJob, recipe: VersionRecipe, overridden: Collection[str]) -> AnyJob:
    """Returns `job`, with the recipe's commit of each model and dataset that has moved on the Hub since.

    Warns of other code, and of an input with other content that the user has named.

    Args:
        overridden: The dotted keys that the user has set.

    Raises:
        ConfigError: Inputs have changed or are gone. The error names all of them.
    """
    pins = {}
    problems = []
    changed = []
    for one in list_inputs(job):
        recorded = recipe.inputs.get(one.field)
        if recorded is None or not recorded.digest:
            continue

        name = f"`{shorten_url(one.source)}` ({one.field})"
        try:
            if one.is_gone:
                problems.append(f"{name} is gone")
                continue
            if _identify(one, job.storage).digest == recorded.digest:
                continue
        except LmrayError as error:
            problems.append(f"{name} cannot be read: {error.found}")
            continue

        revision_key = one.field.removesuffix("source") + "revision"
        if is_overridden(one.field, overridden) or revision_key in overridden:
            logger.warning(f"{name} is not what the version was made from")
        elif recorded.revision and (match := _HUB_DATASET.fullmatch(one.source)) and one.category == "data":
            pins[one.field] = f"{match['id']}@{recorded.revision}{match['split']}"
        elif recorded.revision and one.revision != recorded.revision:
            pins[revision_key] = recorded.revision
        else:
            problems.append(f"{name} has changed")
            changed.append(f"{one.field}={shorten_url(one.source)}")

    if problems:
        hint = "restore what is named, or give its new place as `KEY=PATH`"
        if changed:
            hint += f"; to train on the content of today, add {shlex.join(changed)}"
        raise ConfigError(f"job `{job.name}`", f"cannot make the version again: {'; '.join(problems)}", hint=hint)

    _warn_of_other_code(recipe)
    return job.changed(pins) if pins else job


def is_overridden(key: str, overridden: Collection[str]) -> bool:
    """Whether the dotted `key`, or a section around it, is among the keys that the user has set."""
    return any(has_key([key], outer) for outer in overridden)


def _warn_of_other_code(recipe: VersionRecipe) -> None:
    installed = list_library_versions()
    others = []
    for name, version in recipe.libraries.items():
        if installed.get(name) != version:
            others.append(f"{name} {version} (now {installed.get(name, 'not installed')})")
    if others:
        logger.warning(f"the weights may differ, since the version was made with {', '.join(others)}")

    if recipe.commit is not None and recipe.commit != find_git_commit():
        logger.info(f"note: the version was made at another git commit, {recipe.commit}")
