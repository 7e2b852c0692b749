"""What the gates of pipelines have said of a version, in `artifacts/NAME/verdicts/ID.json`.

The verdicts outlast the pipeline's run. They are no part of the version's id, record or files, so no export has them.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any

from pydantic import TypeAdapter

from lmray.errors import ArtifactError
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.artifacts.registrations import read_registrations
from lmray.store.artifacts.stages import encode_document, make_corrupt_error
from lmray.store.audit.log import ENTRIES_PER_READ, AuditLog
from lmray.store.storage.store import Store
from lmray.store.upgrade.registry import derive_verdicts, may_have_logged_verdicts


@dataclass(frozen=True)
class Verdict:
    """What the gates of one step said when they last checked a version. The field names are keys in the file."""

    pipeline: str
    step: str
    passed: bool
    gates: tuple[str, ...] = ()
    """The outcome of each gate, with its numbers."""

    def describe_refusal(self) -> str:
        refusal = f"it did not pass the gate of step `{self.step}` in pipeline `{self.pipeline}`"
        return f"{refusal} ({'; '.join(self.gates)})" if self.gates else refusal

    def list_compared(self, *, passed: bool) -> dict[str, str]:
        """By its text, the outcome of each gate that the version has `passed`, or else failed, by its scores. A gate
        that could not compare them is left out."""
        matches = filter(None, map(_COMPARED.match, self.gates))
        return {match["gate"]: match.string for match in matches if (match["outcome"] == "passes") == passed}


_COMPARED = re.compile(r"(?P<outcome>passes|does not pass) `(?P<gate>[^`]+)`: (\S+ |.* \(on all rows, \S+ )against ")
"""What `GateResult.describe` says of a gate that has compared two numbers."""
_VERDICTS = TypeAdapter(list[Verdict])


def record_verdict(store: Store, ref: str, verdict: Verdict) -> None:
    """Stores `verdict` on the version `ref`, a `NAME@VERSION`, in place of the same step's earlier verdict."""
    name, _, digits = ref.partition("@")
    folder = f"artifacts/{name}/versions"
    if not any(key.startswith(f"{folder}/{digits}") for key in store.list(folder)):
        return  # the version has been removed since its step ran, and nothing would remove its verdict

    version = Artifacts(store).find(ref)
    key = verdicts_key(version)
    while True:
        document = store.get(key)
        earlier = _decode(store, version, document)
        others = [one for one in earlier if (one.pipeline, one.step) != (verdict.pipeline, verdict.step)]
        if store.compare_and_swap(key, document, encode_document([asdict(one) for one in (*others, verdict)])):
            return


def read_verdicts(store: Store, version: Artifact) -> list[Verdict]:
    """Returns each step's last verdict on `version`, oldest first. Raises ArtifactError if the file is corrupt."""
    return _decode(store, version, store.get(verdicts_key(version)))


def list_refusals(store: Store, version: Artifact) -> list[Verdict]:
    """Returns the verdicts of the steps that have refused `version`, and have not passed it since."""
    return [verdict for verdict in read_verdicts(store, version) if not verdict.passed]


def verdicts_key(version: Artifact) -> str:
    return f"artifacts/{version.name}/verdicts/{version.id}.json"


def _decode(store: Store, version: Artifact, document: bytes | None) -> list[Verdict]:
    if document is None:
        return _search_audit_log(store, version)
    try:
        return _VERDICTS.validate_json(document)
    except ValueError:
        raise make_corrupt_error(store, verdicts_key(version), "not a list of verdicts") from None


def _search_audit_log(store: Store, version: Artifact) -> list[Verdict]:
    """The verdicts on a version without a file of verdicts. A long search writes that file, so it is not repeated."""
    registered = None
    with suppress(ArtifactError):
        registered = read_registrations(store, version.name).get(version.id)
    if not may_have_logged_verdicts(created=version.created, registered=registered):
        return []

    num_read = 0

    def read_entries() -> Iterator[Mapping[str, Any]]:
        nonlocal num_read
        try:
            for entry in AuditLog(store).read(newest_first=True):
                num_read += 1
                yield vars(entry)
        except PermissionError:
            num_read = 0  # a user who may read the whole log must search it again
            raise

    found = derive_verdicts(read_entries(), version.ref)
    if num_read > ENTRIES_PER_READ:
        with suppress(OSError):  # the store may be read-only
            store.compare_and_swap(verdicts_key(version), None, encode_document(found))
    return [Verdict(**fields) for fields in found]
