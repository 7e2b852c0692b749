"""The versions of its stages that an endpoint last served.

Unlike a lease, these records outlast a shutdown and any downtime, so that a new gateway and a resumed endpoint start
with versions that ran. The driver records base and merged models, and the gateways record the other adapters.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass

from pydantic import TypeAdapter, ValidationError

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError, LmrayError
from lmray.store.artifacts.artifact import Artifact, ArtifactRef, Artifacts
from lmray.store.artifacts.stages import STAGES, encode_document, list_earlier_versions
from lmray.store.storage.store import Store

_KEY = "endpoints/{}/last-served.json"
_ADAPTERS_KEY = "endpoints/{}/last-served-adapters.json"
_COMMITS_KEY = "endpoints/{}/last-served-commits.json"
logger = get_logger(__name__)


@dataclass(frozen=True)
class LastServed:
    """A base model or an adapter. The field names are keys in the store."""

    model: str
    """Its name in requests; `BASE:NAME` for an adapter that is not merged."""
    follows: str
    """`NAME@STAGE`, `NAME` for the newest version, or the version of a model that follows nothing."""
    version: str
    """`NAME@VERSION`."""


def write_last_served(store: Store, endpoint: str, models: Sequence[LastServed], *, kept: Collection[str] = ()) -> None:
    """Records the base and merged models. `kept` names models that are down, whose entries stay. A failure is only
    logged: an endpoint can serve from a read-only store."""
    key = _KEY.format(endpoint)
    try:
        if kept:
            models = [*models, *(model for model in _read(store, key) or () if model.model in kept)]
        _write(store, key, models)
    except (LmrayError, OSError) as error:
        logger.warning("%s: its versions cannot be recorded for a resume: %s", endpoint, error)


def read_last_served(store: Store, endpoint: str) -> list[LastServed]:
    """The base and merged models, without the versions that have been removed since. Empty if there is no record.
    Raises ArtifactError for a corrupt one."""
    existing = []
    for model in _read(store, _KEY.format(endpoint)) or ():
        name, _, version = model.version.partition("@")
        folder = f"artifacts/{name}/versions"
        if any(key.startswith(f"{folder}/{version}") for key in store.list(folder)):
            existing.append(model)
        else:
            logger.warning("%s: %s is gone, which `%s` last served", endpoint, model.version, model.model)
    return existing


def write_last_commits(store: Store, endpoint: str, commits: Mapping[str, str]) -> None:
    """Records the commit of each embedder or reranker from the Hub, by its id. A failure is only logged."""
    try:
        store.put(_COMMITS_KEY.format(endpoint), encode_document(read_last_commits(store, endpoint) | dict(commits)))
    except (LmrayError, OSError) as error:
        logger.warning("%s: the commits of its models cannot be recorded for a restart: %s", endpoint, error)


def read_last_commits(store: Store, endpoint: str) -> dict[str, str]:
    """What `write_last_commits` has recorded. Raises ArtifactError for a corrupt record."""
    key = _COMMITS_KEY.format(endpoint)
    try:
        return TypeAdapter(dict[str, str]).validate_json(store.get(key) or b"{}")
    except ValidationError:
        hint = "remove it, and set `model.revision` to the commit that your index was built with"
        raise ArtifactError(f"{store.location}/{key}", "is corrupt: not a list of commits", hint=hint) from None


def write_last_adapters(store: Store, endpoint: str, adapters: Sequence[LastServed]) -> None:
    """Records the adapters that are not merged. Raises OSError, and LmrayError if a bucket refuses."""
    _write(store, _ADAPTERS_KEY.format(endpoint), adapters)


def read_last_adapters(store: Store, endpoint: str) -> list[LastServed] | None:
    """The adapters that are not merged. None if there is no record. Raises ArtifactError for a corrupt one."""
    return _read(store, _ADAPTERS_KEY.format(endpoint))


def list_predecessors(registry: Artifacts, followed: ArtifactRef) -> list[Artifact]:
    """The versions that `followed` named before its current one, latest first."""
    versions = registry.list_by_registration(followed.name)
    if followed.at is None:
        return list(reversed(versions[:-1]))
    if followed.at not in STAGES:
        return []

    by_id = {version.id: version for version in versions}
    earlier = list_earlier_versions(registry.stage_history(followed.name), followed.at)
    return [by_id[id] for id in earlier if id in by_id]


def _write(store: Store, key: str, models: Sequence[LastServed]) -> None:
    store.put(key, encode_document([asdict(model) for model in models]))


def _read(store: Store, key: str) -> list[LastServed] | None:
    document = store.get(key)
    if document is None:
        return None
    try:
        return TypeAdapter(list[LastServed]).validate_json(document)
    except ValidationError:
        hint = "restore it from a backup, or remove it to start with the versions of the stages"
        raise ArtifactError(f"{store.location}/{key}", "is corrupt: not a list of served versions", hint=hint) from None
