"""Garbage collection: removes versions that no stage, endpoint, run or other artifact needs, and unreferenced files.

A version's record is removed before its files, so a kill leaves orphaned files, never a version without its files.
"""

from __future__ import annotations

import json
import re
import shlex
import time
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import yaml

from lmray.artifacts.artifact import OBJECTS, Artifact, ArtifactRef, Artifacts, name_unquantized, record_key
from lmray.artifacts.changes import announce_change
from lmray.artifacts.gc_guard import removal_lock
from lmray.artifacts.leases import TTL_S, list_served_versions
from lmray.artifacts.stages import encode_document
from lmray.audit.log import record
from lmray.errors import ArtifactError
from lmray.storage.files import ABANDONED_AFTER_S
from lmray.storage.store import MAX_CONCURRENT_READS, Store, read_all

REFERENCING_FILES = ("result.json", "plan.json", "job.yaml")
"""Files of a run that may reference artifacts."""
STEPS = "/steps/"
"""Subfolder of a pipeline run with its step records, which may reference artifacts too."""

RetentionReason = tuple[str, str]
"""The reason that a version is retained, and a hint on how to release it."""


@dataclass(frozen=True)
class Removal:
    """Versions and files to remove."""

    versions: tuple[Artifact, ...]
    files: Mapping[str, int]
    """Size in bytes, by key, of the files that only `versions` use or that no version uses."""
    retained: Mapping[str, str] = field(default_factory=dict)
    """Requested versions that are retained, each with the reason."""
    ignored_runs: Collection[str] = ()
    """Runs whose references do not count."""

    @property
    def num_bytes(self) -> int:
        return sum(self.files.values())


def plan_removal(registry: Artifacts, refs: Sequence[str], *, ignored_runs: Collection[str] = ()) -> Removal:
    """Plans the removal of `refs`; a bare `NAME` selects all its unreferenced versions. Raises ArtifactError if an
    explicitly named version is referenced, or if all selected versions are. `ignored_runs`: the names of runs that the
    caller removes too, or knows not to need the versions."""
    all_versions = _load_all_versions(registry)
    requested: dict[str, Artifact] = {}
    explicit = set[str]()
    for ref in map(ArtifactRef.parse, refs):
        matches = [registry.find(ref)] if ref.at else all_versions.get(ref.name) or [registry.find(ref)]
        requested |= {artifact.ref: artifact for artifact in matches}
        explicit |= {artifact.ref for artifact in matches if ref.at}
    retained = _find_referenced(registry, requested, all_versions, explicit, ignored_runs)
    removable = tuple(artifact for ref, artifact in requested.items() if ref not in retained)
    if refused := [ref for ref in retained if ref in explicit or not removable]:
        reason, hint = retained[refused[0]]
        raise ArtifactError(f"artifact `{refused[0]}`", f"cannot be removed: {reason}", hint=hint)
    files = _find_unused_files(registry.store, all_versions, {artifact.ref for artifact in removable})
    return Removal(removable, files, {ref: reason for ref, (reason, _) in retained.items()}, ignored_runs)


def remove(registry: Artifacts, removal: Removal) -> Removal:
    """Carries out `removal` and returns what was removed, which omits files that have been referenced since it was
    planned. Raises ArtifactError if one of its versions is now referenced."""
    store = registry.store
    with removal_lock(store) as renew:
        refs = [artifact.ref for artifact in removal.versions]
        current = plan_removal(registry, refs, ignored_runs=removal.ignored_runs)
        renew()
        store.remove(*(record_key(artifact.name, artifact.id) for artifact in current.versions))
        promoted = _restore_promoted(registry, current.versions)
        names = {artifact.name for artifact in current.versions}
        for artifact in current.versions:
            if artifact not in promoted:
                record(store, "artifact.remove", artifact.ref, actor=registry.actor)
                renew()
        if promoted:
            announce_change(store, *names)
            found = "was promoted during the removal, or an endpoint began to serve it, and is retained"
            raise ArtifactError(f"artifact `{promoted[0].ref}`", found)
        for name in names:
            if not store.list(f"artifacts/{name}/versions"):
                store.remove(f"artifacts/{name}/")
        announce_change(store, *names)
        keys = list(current.files)
        for start in range(0, len(keys), 100):
            renew()
            store.remove(*keys[start : start + 100])
    return current


def _load_all_versions(registry: Artifacts) -> dict[str, list[Artifact]]:
    names = registry.names()
    with ThreadPoolExecutor(MAX_CONCURRENT_READS) as pool:
        return dict(zip(names, pool.map(registry.versions, names), strict=True))


def _find_referenced(
    registry: Artifacts,
    requested: Mapping[str, Artifact],
    all_versions: Mapping[str, list[Artifact]],
    explicit: set[str],
    ignored_runs: Collection[str],
) -> dict[str, RetentionReason]:
    """The `requested` versions that are referenced by something that is not being removed."""
    retained = _find_staged(registry, requested, explicit)
    for ref, reason in _find_served(registry.store, requested).items():
        retained.setdefault(ref, reason)
    paths = [key for key in registry.store.list("runs") if key.rpartition("/")[2] in REFERENCING_FILES or STEPS in key]
    paths = [key for key in paths if key.split("/")[1] not in ignored_runs]
    texts = {key: content.decode(errors="replace") for key, content in read_all(registry.store, paths).items()}
    for ref, artifact in requested.items():
        if ref not in retained and (run := _find_referencing_run(texts, artifact)):
            retained[ref] = f"run `{run}` references it", f"lmray runs remove {run}"
    others = [other for versions in all_versions.values() for other in versions]
    while True:
        survivors = [other for other in others if other.ref not in requested or other.ref in retained]
        ancestors = {
            ref: (f"`{other.ref}` was derived from it", f"lmray artifacts remove {other.ref}")
            for ref, artifact in requested.items()
            if ref not in retained
            for other in survivors
            if _references(json.dumps([other.parents, dict(other.base)], ensure_ascii=False), artifact)
        }
        if not ancestors:
            return retained
        retained |= ancestors


def _find_staged(
    registry: Artifacts, requested: Mapping[str, Artifact], explicit: set[str]
) -> dict[str, RetentionReason]:
    """Versions that a stage holds, and rollback targets that are not named in `explicit`."""
    retained: dict[str, RetentionReason] = {}
    for name in {artifact.name for artifact in requested.values()}:
        log = registry.stage_history(name)
        previous = {entry["stage"]: entry["previous"] for entry in log}
        for stage, version in registry.stages(name).items():
            for ref in [ref for ref, artifact in requested.items() if artifact.name == name]:
                if requested[ref].id == version:
                    retained[ref] = f"it is {name}@{stage}", f"lmray artifacts withdraw {name} {stage}"
                elif requested[ref].id == previous[stage] and ref not in explicit:
                    reason = f"a rollback of {name}@{stage} would restore it"
                    retained.setdefault(ref, (reason, f"name it explicitly: {ref}"))
    return retained


def _find_served(store: Store, requested: Collection[str]) -> dict[str, RetentionReason]:
    """Versions that an endpoint serves. Its next replica would not start without them."""
    retained: dict[str, RetentionReason] = {}
    for ref, endpoints in list_served_versions(store).items():
        if ref in requested:
            hint = f"move it to another version, or run `lmray endpoints stop {shlex.quote(endpoints[0])}`"
            hint += f"; one that was killed releases its versions after {TTL_S / 60:.0f} minutes"
            retained[ref] = f"endpoint `{endpoints[0]}` serves it", hint
    return retained


def _find_referencing_run(texts: Mapping[str, str], artifact: Artifact) -> str | None:
    """A run that names the version, or that may have made it. `texts`: the runs' files, by key."""
    for key, text in texts.items():
        run = key.split("/")[1]
        if _references(text, artifact):
            return run

        # A run that was killed after it registered the version has only its run key. But the same training has the
        # same key under any name.
        if artifact.run_key and artifact.run_key in text:
            output = _parse_output_name(texts.get(f"runs/{run}/job.yaml", ""))
            if output is None or artifact.name in (output, name_unquantized(output)):
                return run
    return None


def _parse_output_name(job_text: str) -> str | None:
    """The artifact that a job, or the job in a sweep, registers; None if the text does not say."""
    try:
        job = yaml.safe_load(job_text)
        return str(job.get("job", job)["output"]["artifact"])
    except (yaml.YAMLError, AttributeError, KeyError, TypeError):
        return None


def _references(text: str, artifact: Artifact) -> bool:
    """True if `text` contains a reference to the version, of any valid length."""
    names = {artifact.name, json.dumps(artifact.name)[1:-1]}
    return any(re.search(rf"(?<![\w.\-]){re.escape(name)}@{artifact.id[:8]}", text) for name in names)


def _find_unused_files(store: Store, all_versions: Mapping[str, list[Artifact]], removable: set[str]) -> dict[str, int]:
    """Files that only `removable` versions use, and old orphans; new ones may be in the middle of registration."""
    listed = {True: set[str](), False: set[str]()}
    for versions in all_versions.values():
        for artifact in versions:
            listed[artifact.ref in removable] |= {entry["sha256"] for entry in artifact.files.values()}
    unused = {}
    for key, size in store.sizes(OBJECTS).items():
        digest = key.rpartition("/")[2]
        if digest not in listed[False] and (digest in listed[True] or _is_old(store, key)):
            unused[key] = size
    return unused


def _is_old(store: Store, key: str) -> bool:
    stamp = store.stamp(key)
    return stamp is not None and time.time() - int(stamp[0]) / 1e9 > ABANDONED_AFTER_S


def _restore_promoted(registry: Artifacts, removed: Sequence[Artifact]) -> list[Artifact]:
    """Restores the records of the versions that were promoted or deployed while being removed, and returns them."""
    names = {artifact.name for artifact in removed}
    staged = {(name, version) for name in names for version in registry.stages(name).values()}
    served = list_served_versions(registry.store)
    promoted = [artifact for artifact in removed if (artifact.name, artifact.id) in staged or artifact.ref in served]
    for artifact in promoted:
        key = record_key(artifact.name, artifact.id)
        registry.store.compare_and_swap(key, None, encode_document(artifact.to_record()))
    return promoted
