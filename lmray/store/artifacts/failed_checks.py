"""The saved models that have failed their check, in `failed-checks/DIGEST.json`.

A run does not register such a model. Its weights can still become a version, by an import or as a sweep's trial in the
console, so a failure is kept under the digest of those weights.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from lmray.store.artifacts.artifact import WEIGHT_FILES, Artifact
from lmray.store.artifacts.stages import encode_document, make_corrupt_error, read_store_json
from lmray.store.storage.files import sha256_json
from lmray.store.storage.store import Store
from lmray.store.upgrade.formats import split_format, with_format

Files = Mapping[str, Mapping[str, Any]]
"""`{path: {sha256, bytes}}`."""


def record_failed_check(store: Store, files: Files, problem: str) -> None:
    """Notes that the saved model with `files` is not the model that was trained."""
    if key := _make_key(files):
        store.put(key, encode_document(with_format({"problem": problem})))


def find_failed_check(store: Store, version: Artifact) -> str | None:
    """Returns why the weights of `version` have failed their check. None if they have not, or if they were registered
    after a check that they passed. Raises ArtifactError if the record is corrupt."""
    key = _make_key(version.files)
    if key is None or "probe_difference" in version.origin:
        return None
    record = read_store_json(store, key)
    if record is None:
        return None
    if not isinstance(record, dict) or "problem" not in record:
        raise make_corrupt_error(store, key, "not the record of a check")
    _, fields = split_format(record, f"{store.location}/{key}")
    return fields["problem"]


def _make_key(files: Files) -> str | None:
    digests = sorted(entry["sha256"] for path, entry in files.items() if path.endswith(WEIGHT_FILES))
    return f"failed-checks/{sha256_json(digests)}.json" if digests else None
