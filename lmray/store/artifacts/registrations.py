"""When each version of an artifact was registered last, in `artifacts/NAME/registrations.json`.

A version's record never changes, so it keeps its first `created` when the same content is registered again. A
version that this file lacks counts as registered when it was created.
"""

from __future__ import annotations

import time

from pydantic import TypeAdapter

from lmray.store.artifacts.stages import encode_document, make_corrupt_error
from lmray.store.storage.store import Store

_TIMES = TypeAdapter(dict[str, float])


def read_registrations(store: Store, name: str) -> dict[str, float]:
    """Returns the seconds since the epoch, by version id. Raises ArtifactError if the file is corrupt."""
    return decode_registrations(store, name, store.get(registrations_key(name)))


def record_registration(store: Store, name: str, version: str, at: float | None = None) -> None:
    """Makes `version` the version of `name` that was registered last, or else gives it the time `at`."""
    key = registrations_key(name)
    while True:
        document = store.get(key)
        times = decode_registrations(store, name, document)
        # The clock of the machine that made the previous registration may be ahead of this machine's clock.
        times[version] = at or round(max(time.time(), max(times.values(), default=0.0) + 0.001), 3)
        if store.compare_and_swap(key, document, encode_document(times)):
            return


def registrations_key(name: str) -> str:
    return f"artifacts/{name}/registrations.json"


def decode_registrations(store: Store, name: str, document: bytes | None) -> dict[str, float]:
    """Like `read_registrations`, for the file's content. `document` is None if there is no file."""
    if document is None:
        return {}
    try:
        return _TIMES.validate_json(document)
    except ValueError:
        raise make_corrupt_error(store, registrations_key(name), "not the times of registrations") from None
