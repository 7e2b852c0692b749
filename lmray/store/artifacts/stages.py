"""Stages of an artifact, derived from the log `artifacts/NAME/stages.json`, so that a change is a single write."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from lmray.errors import ArtifactError, did_you_mean
from lmray.store.artifacts.changes import announce_change
from lmray.store.audit.log import get_default_actor, record
from lmray.store.storage.store import Store
from lmray.store.upgrade.registry import upgrade_stages

STAGES = ("candidate", "staging", "production")

StageEntries = list[dict[str, Any]]
Version = TypeVar("Version", str, str | None)
"""A version id, or None for a cleared stage."""


def check_stage(stage: str) -> None:
    """Raises ArtifactError for an unknown stage."""
    if stage not in STAGES:
        raise ArtifactError(f"stage `{stage}`", "unknown", allowed=", ".join(STAGES), hint=did_you_mean(stage, STAGES))


class StageLog:
    """The stage history of one artifact. Changes are also recorded in the audit log, under the name `actor`."""

    def __init__(self, store: Store, name: str, actor: str | None = None, details: Mapping[str, Any] | None = None):
        self._actor = actor
        self._details = details or {}
        self._store = store
        self._name = name
        self._key = f"artifacts/{name}/stages.json"

    def entries(self) -> StageEntries:
        """Returns all changes of the artifact's stages, oldest first."""
        return self._read()[0]

    def current(self) -> dict[str, str]:
        """Returns the id of the version that each stage holds."""
        return _current_versions(self.entries())

    def change(self, action: str, stage: str, choose: Callable[[StageEntries], Version]) -> Version:
        """Points a stage at a version, and returns the version's id.

        The entry is appended by compare-and-swap. Nothing is written if the stage already holds that version.

        Args:
            action: The name of the change in the log, such as `promote`.
            stage: The stage to move.
            choose: Takes the log, and returns a version id, or None to clear the stage. It is called again after a
                conflict with another writer.
        """
        actor = self._actor or get_default_actor()
        while True:
            log, document = self._read()
            current = _current_versions(log).get(stage)
            version = choose(log)
            if version == current:
                return version
            entry = {"action": action, "stage": stage, "version": version, "previous": current}
            entry |= {"time": round(time.time(), 3), "by": actor.removeprefix("user:")}
            if self._store.compare_and_swap(self._key, document, encode_document([*log, entry])):
                announce_change(self._store, self._name)
                new, old = (f"{self._name}@{str(held)[:12]}" if held else None for held in (version, current))
                details = {"stage": stage, "previous": old, **self._details}
                record(self._store, f"artifact.{action}", str(new or old), actor=actor, **details)
                return version

    def withdraw(self, stage: str, version: str) -> None:
        """Reverts `stage` to its previous version, if any, provided that it still holds the removed `version`."""

        def previous(log: StageEntries) -> str | None:
            current = _current_versions(log).get(stage)
            return _changes(log, stage)[-1]["previous"] if current == version else current

        self.change("withdraw", stage, previous)

    def previous_version(self, log: StageEntries, stage: str) -> str:
        """The version that `stage` held before its last change. Raises ArtifactError if there was none."""
        changes = _changes(log, stage)
        if changes and changes[-1]["previous"] is not None:
            return changes[-1]["previous"]
        hint = f"lmray artifacts show {self._name} lists versions and stages"
        raise ArtifactError(f"artifact `{self._name}@{stage}`", "no previous version to roll back to", hint=hint)

    def decode(self, document: bytes) -> StageEntries:
        """Decodes the content of `stages.json`. Raises ArtifactError if the file is corrupt or empty."""
        parsed = decode_document(self._store, self._key, document, "not a list of stage changes")
        return upgrade_stages(parsed, self._store, self._name)

    def _read(self) -> tuple[StageEntries, bytes | None]:
        """The log and its raw document."""
        document = self._store.get(self._key)
        if document is None:
            return [], None
        return self.decode(document), document


def list_earlier_versions(log: StageEntries, stage: str) -> list[str]:
    """Returns the ids of the versions that `stage` held before its current version, latest first. The list ends where
    the stage was last empty, because a withdrawn version must not come back."""
    earlier = []
    for change in reversed(_changes(log, stage)):
        if change["version"] is None or change["previous"] is None:
            break
        earlier.append(change["previous"])
    return list(dict.fromkeys(earlier))


def has_held(log: StageEntries, stage: str, version: str) -> bool:
    """Whether `stage` holds the version with the id `version`, or ever has."""
    return any(version in (change["version"], change["previous"]) for change in _changes(log, stage))


def make_corrupt_error(store: Store, key: str, problem: str) -> ArtifactError:
    hint = "restore it from a backup of the store, or remove it and lose its content"
    return ArtifactError(f"{store.location}/{key}", f"is corrupt: {problem}", hint=hint)


def read_store_json(store: Store, key: str) -> Any:
    """Parses the JSON at `key`; None if it is missing. Raises ArtifactError if it is corrupt."""
    document = store.get(key)
    return None if document is None else decode_document(store, key, document, "not valid JSON")


def decode_document(store: Store, key: str, document: bytes, problem: str) -> Any:
    """Parses `document`, the content of `key`. Raises ArtifactError with `problem` if it is corrupt."""
    try:
        return json.loads(document)
    except ValueError:
        raise make_corrupt_error(store, key, problem) from None


def encode_document(value: object) -> bytes:
    """`value` as indented JSON bytes."""
    return (json.dumps(value, indent=2, ensure_ascii=False) + "\n").encode()


def _current_versions(log: StageEntries) -> dict[str, str]:
    """`{stage: version id}` after all changes of `log`."""
    current = {entry["stage"]: entry["version"] for entry in log}
    return {stage: version for stage, version in current.items() if version is not None}


def _changes(log: StageEntries, stage: str) -> StageEntries:
    return [entry for entry in log if entry["stage"] == stage]
