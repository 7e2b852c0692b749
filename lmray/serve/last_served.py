"""The versions of its stages that an endpoint last served: `endpoints/ENDPOINT/last-served.json`.

Unlike a lease, this outlasts a shutdown and any downtime, so that a resumed endpoint starts with versions that ran.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass

from lmray.artifacts.artifact import ArtifactRef, Artifacts
from lmray.artifacts.stages import encode_document
from lmray.errors import ArtifactError
from lmray.logs import get_logger
from lmray.storage.store import Store

_KEY = "endpoints/{}/last-served.json"
logger = get_logger(__name__)


@dataclass(frozen=True)
class LastServed:
    """A base model or a merged one. The field names are keys in the store."""

    model: str
    """Its name in requests."""
    follows: str
    """`NAME@STAGE`, or `NAME` for the newest version."""
    version: str
    """`NAME@VERSION`."""


def write_last_served(store: Store, endpoint: str, models: Sequence[LastServed]) -> None:
    """A failure is only logged: an endpoint can serve from a read-only store."""
    try:
        store.put(_KEY.format(endpoint), encode_document([asdict(model) for model in models]))
    except OSError as error:
        logger.warning("%s: its versions cannot be recorded for a resume: %s", endpoint, error)


def read_last_served(store: Store, endpoint: str) -> list[LastServed]:
    """Without the versions that have been removed since. Empty if there is no valid record."""
    try:
        models = [LastServed(**entry) for entry in json.loads(store.get(_KEY.format(endpoint)) or b"[]")]
    except (ValueError, TypeError):
        logger.warning("%s: the record of its last versions is corrupt, so it starts with its stages", endpoint)
        return []

    existing = []
    for model in models:
        try:
            Artifacts(store).find(ArtifactRef.parse(model.version))
        except ArtifactError:
            logger.warning(
                "%s: %s is gone, so `%s` starts with %s", endpoint, model.version, model.model, model.follows
            )
        else:
            existing.append(model)
    return existing
