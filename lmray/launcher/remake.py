"""`lmray run artifact:NAME@VERSION`: turns the recipe of a version into a job file, with the data that was uploaded.

The job's driver then compares the inputs with the recipe, since only the machine that runs the job sees them.
"""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any, TypeVar

from lmray.common.redaction import REDACTED, SHORT_URL
from lmray.config.paths import exists_in
from lmray.config.places import cache_root
from lmray.config.reader import parse_value
from lmray.config.tree import get_value
from lmray.config.writer import to_yaml
from lmray.errors import ArtifactError, ConfigError
from lmray.job import Job
from lmray.job.inputs import ARTIFACT_PREFIX, VERSION_DIGITS, Input
from lmray.job.version_recipe import UPLOADS, is_overridden, match_recipe
from lmray.launcher.job_files import JOB_FILE, get_input_key
from lmray.models.saved import SavedBase
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.artifacts.version_recipe import RECIPE_FILE, decode_recipe, read_recipe
from lmray.store.storage.files import build_once, sha256_file, sha256_json, write_atomic
from lmray.store.storage.parcel import join_inside
from lmray.store.storage.store import Store, open_store
from lmray.store.upgrade.jobs import WRITTEN_KEY

AnyJob = TypeVar("AnyJob", bound=Job)
EXPECTED_FILE = "expected.json"
"""What the driver compares a job's inputs with: the recipe, and the keys of the user's overrides."""


def find_storage(overrides: Sequence[str]) -> str | None:
    """The store that `overrides` name, in which the version is looked up."""
    storage = None
    for override in overrides:
        key, _, text = override.partition("=")
        if key.strip() == "storage":
            storage = parse_value(text, f"override `{override}`")
    return None if storage is None else str(storage)


def fetch_recipe(reference: str, storage: str | None, folder: Path | None = None) -> Path:
    """Copies the recipe of the version `artifact:NAME@...` and its uploaded data out of the store at `storage`.

    Args:
        folder: The folder to write to. The default is an entry of the cache, which outlives the command, so that the
            run can resume.

    Returns:
        The folder.

    Raises:
        ArtifactError: The version is unknown or has no recipe, or an uploaded file is damaged.
    """
    store = open_store(storage)
    version = Artifacts(store).find(reference.removeprefix(ARTIFACT_PREFIX))
    recipe = read_recipe(store, version)
    if recipe is None:
        cause = "was trained before lmray kept recipes" if version.run_key else "was imported"
        hint = "if its run is still there, run the job file in that run's folder under another `name`"
        where = f"artifact `{version.ref}`"
        raise ArtifactError(where, f"has no recipe, since it {cause}", hint=hint if version.run_key else None)

    _aim_at_version(recipe.job, version)
    # Code is not restored: `lmray submit` would run it on its user's own machine.
    data = {place: digest for place, digest in recipe.uploads.items() if not place.endswith(".py")}
    uploads = {place: digest for place, digest in data.items() if store.stamp(get_input_key(digest)) is not None}

    def write(target: Path) -> None:
        write_atomic(target / RECIPE_FILE, recipe.encode())
        _fetch_uploads(store, uploads, target / UPLOADS)

    if folder is not None:
        write(folder)
        return folder
    return build_once(cache_root() / "data" / f"recipe-{sha256_json([recipe.to_json(), uploads])[:32]}", write)


def _aim_at_version(job: dict[str, Any], version: Artifact) -> None:
    """Changes the stored `job` so that it has a run of its own, and registers what it makes, as a trial does not."""
    _write_value(job, "name", f"{version.name[:51]}-{version.id[:12]}")

    prefix = "job." if job.get("kind") == "federate" else ""
    output = get_value(job, f"{prefix}output".split(".")) or {}
    if not output.get("registry"):
        merge_base = SavedBase.from_artifact(version).merge_source
        output = output | {"artifact": version.name, "registry": True, "merge_base": merge_base}
        _write_value(job, f"{prefix}output", output)

    # The store may have moved. And only the user's own job can allow a model's code to run.
    for key in {"storage", f"{prefix}storage"}:
        _write_value(job, key, None)
    for key, value in list(_list_values(job)):
        if key.rpartition(".")[2] == "trust_remote_code" and value:
            _write_value(job, key, False)


def _fetch_uploads(store: Store, uploads: Mapping[str, str], folder: Path) -> None:
    for place, digest in uploads.items():
        path = join_inside(folder, place)
        if not store.fetch(get_input_key(digest), path) or sha256_file(path) != digest:
            where = f"{store.location}/{get_input_key(digest)}"
            raise ArtifactError(where, f"is damaged; it held `{place}`", hint="remove it, and name a copy of the data")


def write_job_file(fetched: Path, overrides: Sequence[str], folder: Path) -> Path:
    """Writes the job of the recipe in `fetched`, and its EXPECTED_FILE, into `folder`. Returns the job file.

    Raises:
        ConfigError: The job had a secret, which `overrides` do not give again.
    """
    recipe = decode_recipe((fetched / RECIPE_FILE).read_bytes(), str(fetched / RECIPE_FILE))
    overridden = [override.partition("=")[0].strip() for override in overrides]
    job = deepcopy(recipe.job)
    _check_no_secret_is_missing(job, overridden)

    for key, path in recipe.paths.items():
        text = get_value(job, key.split("."))
        if not os.path.isabs(path) and exists_in(fetched / UPLOADS, path):
            _write_value(job, key, str(fetched / UPLOADS / path))
        elif not exists_in(Path(), text):  # else this is another checkout of the project
            _write_value(job, key, os.path.abspath(path))

    for key, recorded in recipe.inputs.items():
        # A stage or a bare name may mean another version by now. Of all digests, only a version's has twelve digits.
        if len(recorded.digest) == VERSION_DIGITS:
            _write_value(job, key, Input(key, recorded.source, "artifact").pin(recorded.digest))

    write_atomic(folder / EXPECTED_FILE, json.dumps({"recipe": recipe.to_json(), "overridden": overridden}))
    write_atomic(folder / JOB_FILE, to_yaml(job))
    return folder / JOB_FILE


def _check_no_secret_is_missing(job: Mapping[str, Any], overridden: Collection[str]) -> None:
    for key, value in _list_values(job):
        if not isinstance(value, str) or is_overridden(key, overridden):
            continue
        has_lost_url = SHORT_URL.search(value) and not SHORT_URL.fullmatch(value)  # only a whole value is restored
        if REDACTED in value or has_lost_url:
            raise ConfigError(key, "had a secret, which a recipe does not keep", hint=f"add `{key}=VALUE`")


def match_expected(job: AnyJob, file: Path) -> AnyJob:
    """`match_recipe` with what `write_job_file` has written to `file`, an EXPECTED_FILE."""
    expected = json.loads(file.read_bytes())
    recipe = decode_recipe(json.dumps(expected["recipe"]).encode(), str(file))
    return match_recipe(job, recipe, expected["overridden"])


def _write_value(job: dict[str, Any], key: str, value: object) -> None:
    """Sets the dotted `key` of a stored job, and counts the value as written."""
    *outer, name = key.split(".")
    section = get_value(job, outer)
    if isinstance(section, list):
        section[int(name)] = value
    else:
        section[name] = value

    job[WRITTEN_KEY].append(key)
    if isinstance(value, dict):
        job[WRITTEN_KEY] += [f"{key}.{inner}" for inner in value]


def _list_values(tree: object, key: str = "") -> Iterator[tuple[str, object]]:
    """Yields the dotted key and the value of each leaf of `tree`."""
    if not isinstance(tree, Mapping | list):
        yield key, tree
        return
    parts = tree.items() if isinstance(tree, Mapping) else enumerate(tree)
    for name, part in parts:
        yield from _list_values(part, f"{key}.{name}" if key else str(name))
