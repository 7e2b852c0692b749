"""Removing versions of artifacts: what no stage, run or other artifact names goes, and files that no version lists.

A version's record goes first, then the files that no other one lists, so that a kill leaves files to remove, and never
a version without its files.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from lmray.artifacts.artifact import Artifact, ArtifactRef, Artifacts, record_key
from lmray.artifacts.gc_guard import removing
from lmray.artifacts.objects import FOLDER
from lmray.artifacts.stages import as_document
from lmray.errors import ArtifactError
from lmray.storage.files import ABANDONED_S
from lmray.storage.store import READERS, Store, read_all

TELLING = ("result.json", "plan.json", "job.yaml")
"""Files of a run that name artifacts."""
STEPS = "/steps/"
"""Below a pipeline's run folder: what each of its steps gave."""

Reason = tuple[str, str]
"""Why a version stays, and what to do about it."""


@dataclass(frozen=True)
class Removal:
    """What can go."""

    versions: tuple[Artifact, ...]
    files: Mapping[str, int]
    """Keys with their bytes, of `versions` alone, or of no version at all."""
    staying: Mapping[str, str] = field(default_factory=dict)
    """Versions that were asked for and stay, each with the reason."""

    @property
    def num_bytes(self) -> int:
        return sum(self.files.values())


def find_removal(kept: Artifacts, refs: Sequence[str]) -> Removal:
    """What removing `refs` would remove. `NAME` stands for all versions of it that nothing names. Raises ArtifactError
    for a version, or the last of a name, that something names."""
    every = _every(kept)
    asked: dict[str, Artifact] = {}
    named_alone = set[str]()
    for ref in map(ArtifactRef.parse, refs):
        found = [kept.find(ref)] if ref.at else every.get(ref.name) or [kept.find(ref)]
        asked |= {one.ref: one for one in found}
        named_alone |= {one.ref for one in found if ref.at}
    staying = _staying(kept, asked, every, named_alone)
    going = tuple(one for ref, one in asked.items() if ref not in staying)
    if refused := [ref for ref in staying if ref in named_alone or not going]:
        why, hint = staying[refused[0]]
        raise ArtifactError(f"artifact `{refused[0]}`", f"stays: {why}", hint=hint)
    files = _files(kept.store, every, {one.ref for one in going})
    return Removal(going, files, {ref: why for ref, (why, _) in staying.items()})


def remove(kept: Artifacts, removal: Removal) -> Removal:
    """Removes it, and returns what was removed: less, where something has come to name a version or a file since.
    Raises ArtifactError where a version is named now."""
    store = kept.store
    with removing(store) as sign:
        refs = [one.ref for one in removal.versions]
        found = find_removal(kept, refs)
        sign()
        store.remove(*(record_key(one.name, one.id) for one in found.versions))
        _restore_promoted(kept, found.versions)
        for name in {one.name for one in found.versions}:
            if not store.list(f"artifacts/{name}/versions"):
                store.remove(f"artifacts/{name}/")
        keys = list(found.files)
        for start in range(0, len(keys), 100):
            sign()
            store.remove(*keys[start : start + 100])
    return found


def _every(kept: Artifacts) -> dict[str, list[Artifact]]:
    names = kept.names()
    with ThreadPoolExecutor(READERS) as pool:
        return dict(zip(names, pool.map(kept.versions, names), strict=True))


def _staying(
    kept: Artifacts, asked: Mapping[str, Artifact], every: Mapping[str, list[Artifact]], named_alone: set[str]
) -> dict[str, Reason]:
    """Of `asked`, what something names that does not go with them."""
    staying = _in_stages(kept, asked, named_alone)
    keys = [key for key in kept.store.list("runs") if key.rpartition("/")[2] in TELLING or STEPS in key]
    told = {key: held.decode(errors="replace") for key, held in read_all(kept.store, keys).items()}
    for ref, one in asked.items():
        if ref not in staying and (key := next((key for key, text in told.items() if _names(text, one)), None)):
            run = key.split("/")[1]
            staying[ref] = f"run `{run}` names it", f"lmray runs remove {run}"
    others = [other for versions in every.values() for other in versions]
    while True:
        left = [other for other in others if other.ref not in asked or other.ref in staying]
        more = {
            ref: (f"`{other.ref}` was made from it", f"lmray artifacts remove {other.ref}")
            for ref, one in asked.items()
            if ref not in staying
            for other in left
            if _names(json.dumps([other.parents, dict(other.base)], ensure_ascii=False), one)
        }
        if not more:
            return staying
        staying |= more


def _in_stages(kept: Artifacts, asked: Mapping[str, Artifact], named_alone: set[str]) -> dict[str, Reason]:
    """What a stage holds, and what it would go back to, unless that was `named_alone`."""
    staying: dict[str, Reason] = {}
    for name in {one.name for one in asked.values()}:
        log = kept.log(name)
        before = {entry["stage"]: entry["previous"] for entry in log}
        for stage, version in kept.stages(name).items():
            for ref in [ref for ref, one in asked.items() if one.name == name]:
                if asked[ref].id == version:
                    staying[ref] = f"it is {name}@{stage}", f"lmray artifacts withdraw {name} {stage}"
                elif asked[ref].id == before[stage] and ref not in named_alone:
                    staying.setdefault(ref, (f"a rollback of {name}@{stage} goes back to it", f"name it: {ref}"))
    return staying


def _names(text: str, artifact: Artifact) -> bool:
    """Whether `text` names the version, with as many digits as one may, or the run that made it."""
    if artifact.run_key and artifact.run_key in text:
        return True
    names = {artifact.name, json.dumps(artifact.name)[1:-1]}
    return any(re.search(rf"(?<![\w.\-]){re.escape(name)}@{artifact.id[:8]}", text) for name in names)


def _files(store: Store, every: Mapping[str, list[Artifact]], going: set[str]) -> dict[str, int]:
    """Files that only versions of `going` list; and what no version lists, once it is old: what is being kept at this
    moment is not listed yet."""
    listed = {True: set[str](), False: set[str]()}
    for versions in every.values():
        for one in versions:
            listed[one.ref in going] |= {facts["sha256"] for facts in one.files.values()}
    found = {}
    for key, size in store.sizes(FOLDER).items():
        digest = key.rpartition("/")[2]
        if digest not in listed[False] and (digest in listed[True] or _is_old(store, key)):
            found[key] = size
    return found


def _is_old(store: Store, key: str) -> bool:
    stamp = store.stamp(key)
    return stamp is not None and time.time() - int(stamp[0]) / 1e9 > ABANDONED_S


def _restore_promoted(kept: Artifacts, removed: Sequence[Artifact]) -> None:
    """A version that got a stage while its record went gets the record back. Raises ArtifactError for it."""
    held = {(name, version) for name in {one.name for one in removed} for version in kept.stages(name).values()}
    if promoted := [one for one in removed if (one.name, one.id) in held]:
        for one in promoted:
            kept.store.compare_and_swap(record_key(one.name, one.id), None, as_document(one.facts()))
        raise ArtifactError(f"artifact `{promoted[0].ref}`", "was promoted meanwhile, and stays")
