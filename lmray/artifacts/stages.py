"""Stages of an artifact: `artifacts/NAME/stages.json` lists every change, which also says what each stage holds: one
write a change."""

from __future__ import annotations

import getpass
import json
import time
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from lmray.errors import ArtifactError, did_you_mean
from lmray.storage.store import Store

STAGES = ("candidate", "staging", "production")

Log = list[dict[str, Any]]
Version = TypeVar("Version", str, str | None)
"""A version's id; None where a stage holds nothing any more."""


def check_stage(stage: str) -> None:
    """Raises ArtifactError for an unknown stage."""
    if stage not in STAGES:
        raise ArtifactError(f"stage `{stage}`", "unknown", allowed=", ".join(STAGES), hint=did_you_mean(stage, STAGES))


class StageLog:
    """Every change of a stage of one artifact."""

    def __init__(self, store: Store, name: str):
        self._store, self._name, self._key = store, name, f"artifacts/{name}/stages.json"

    def entries(self) -> Log:
        """Oldest first."""
        return self._read()[0]

    def held(self) -> dict[str, str]:
        """`{stage: version id}`."""
        return _held(self.entries())

    def change(self, action: str, stage: str, choose: Callable[[Log], Version]) -> Version:
        """Points `stage` at the version that `choose` makes of the log, and returns it. The log's new end is written if
        nobody else wrote one meanwhile, else it is all done again; what the stage holds already is not written."""
        while True:
            log, document = self._read()
            held, version = _held(log).get(stage), choose(log)
            entry = {"action": action, "stage": stage, "version": version, "previous": held}
            entry |= {"time": round(time.time(), 3), "by": getpass.getuser()}
            if version == held or self._store.compare_and_swap(self._key, document, as_document([*log, entry])):
                return version

    def withdraw(self, stage: str, version: str) -> None:
        """Takes `version`, which is gone, from `stage`, which holds what it held before, if it held anything."""

        def earlier(log: Log) -> str | None:
            held = _held(log).get(stage)
            return _changes(log, stage)[-1]["previous"] if held == version else held

        self.change("withdraw", stage, earlier)

    def before(self, log: Log, stage: str) -> str:
        """The version that `stage` held before its last change. Raises ArtifactError where there was none."""
        found = _changes(log, stage)
        if found and found[-1]["previous"] is not None:
            return found[-1]["previous"]
        hint = f"lmray artifacts show {self._name} lists versions and stages"
        raise ArtifactError(f"artifact `{self._name}@{stage}`", "there is no earlier version to go back to", hint=hint)

    def _read(self) -> tuple[Log, bytes | None]:
        """The log, and the document it was read from."""
        document = self._store.get(self._key)
        found = decoded(self._store, self._key, document, "no list of changes") if document else []
        return (self._of_old_layout(found) if isinstance(found, dict) else found), document

    def _of_old_layout(self, stages: Mapping[str, str]) -> Log:
        """Stages were written first and logged apart, so a kill between lost the entry; it is told by what is there."""
        keys = self._store.list(f"artifacts/{self._name}/log")
        log = [json.loads(self._store.get(key) or b"{}") for key in keys]
        lost = [
            {"action": "not logged", "stage": stage, "version": version, "previous": _held(log).get(stage)}
            | {"time": None, "by": None}
            for stage, version in stages.items()
            if _held(log).get(stage) != version
        ]
        return [*log, *lost]


def spoilt(store: Store, key: str, found: str) -> ArtifactError:
    """The error for a file of the store that is not what it should be."""
    hint = "restore it from a copy of the store; without the file, what it says is forgotten"
    return ArtifactError(f"{store.place}/{key}", f"is {found}", hint=hint)


def read_document(store: Store, key: str) -> Any:
    """What the JSON under `key` holds, None where there is none. Raises ArtifactError where it is no JSON."""
    document = store.get(key)
    return None if document is None else decoded(store, key, document, "no JSON")


def decoded(store: Store, key: str, document: bytes, otherwise: str) -> Any:
    """What `document` of `key` holds. Raises ArtifactError, which says that it is `otherwise`."""
    try:
        return json.loads(document)
    except ValueError:
        raise spoilt(store, key, otherwise) from None


def as_document(value: Any) -> bytes:
    """`value` as the JSON that the store keeps for people to read."""
    return (json.dumps(value, indent=2, ensure_ascii=False) + "\n").encode()


def _held(log: Log) -> dict[str, str]:
    """`{stage: version id}` after all changes of `log`."""
    held = {entry["stage"]: entry["version"] for entry in log}
    return {stage: version for stage, version in held.items() if version is not None}


def _changes(log: Log, stage: str) -> Log:
    return [entry for entry in log if entry["stage"] == stage]
