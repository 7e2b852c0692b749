"""The versions that endpoints serve, as leases in the store: `served/ENDPOINT/HOLDER.json`.

An endpoint's driver and each of its gateways hold a lease, so the versions are known even without a driver. A holder
renews its lease, and removes the lease when it stops. The lease of a killed holder lapses.
"""

from __future__ import annotations

import json
import secrets
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Literal

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError, LmrayError
from lmray.store.artifacts.stages import encode_document
from lmray.store.storage.store import Store, read_all
from lmray.store.upgrade.endpoints import upgrade_lease
from lmray.store.upgrade.formats import with_format

FOLDER = "served"
RENEW_S = 60.0
"""Interval at which a lease is written although it has not changed."""
TTL_S = 900.0
"""Age at which a lease lapses. It outlasts a restart of the cluster's head, and any likely skew of clocks."""
logger = get_logger(__name__)
Holder = Literal["driver", "gateway"]


@dataclass(frozen=True)
class Lease:
    """What one process of an endpoint needs from the model registry."""

    endpoint: str
    holder: Holder
    versions: tuple[str, ...]
    """The versions that the process needs, each as `NAME@VERSION`, like an artifact's `ref`."""
    stages: tuple[str, ...]
    """The `NAME@STAGE` of models with their own replicas, whose promotions only a driver can apply."""
    renewed_at: float
    """Seconds since the epoch."""
    follows: tuple[Mapping[str, Any], ...] = field(default=(), hash=False)
    """The stages that a gateway follows, for each of its base models; see `lmray.serve.stage_followers`."""

    def has_lapsed(self, now: float) -> bool:
        return now - self.renewed_at >= TTL_S


class LeaseHolder:
    """Keeps the lease of this process. A failed write is logged, and made up for by the next `renew`. Thread-safe."""

    def __init__(self, store: Store, endpoint: str, holder: Holder, *, clock: Callable[[], float] = time.time):
        self.store = store
        self._key = f"{FOLDER}/{endpoint}/{holder}-{secrets.token_hex(6)}.json"
        self._clock = clock
        self._lock = threading.Lock()
        self._wanted = Lease(endpoint, holder, (), (), 0.0)
        self._written: Lease | None = None
        self._is_released = False
        self._has_warned = False

    @property
    def versions(self) -> tuple[str, ...]:
        return self._wanted.versions

    def hold(
        self, versions: Iterable[str], stages: Iterable[str] = (), follows: Iterable[Mapping[str, Any]] = ()
    ) -> None:
        """Replaces the content of the lease, and writes the lease if it has changed. See `Lease` for the arguments."""
        wanted = self._wanted
        self._wanted = Lease(wanted.endpoint, wanted.holder, _sort(versions), _sort(stages), 0.0, tuple(follows))
        self.renew()

    def renew(self) -> None:
        """Writes the lease if it has changed or is `RENEW_S` old. Call it more often than that."""
        with self._lock:
            wanted = self._wanted
            if self._is_released or not self._is_due(wanted):
                return

            lease = replace(wanted, renewed_at=round(self._clock(), 3))
            try:
                if self._written is None:
                    _remove_lapsed(self.store, lease.endpoint, lease.renewed_at)
                self.store.put(self._key, encode_document(with_format(asdict(lease))))
            except (LmrayError, OSError) as error:  # a bucket that denies access raises LmrayError
                if not self._has_warned:
                    logger.warning("%s: the versions that it serves cannot be recorded: %s", lease.endpoint, error)
                self._has_warned = True
                return
            self._written = lease
            self._has_warned = False

    def release(self) -> None:
        """Removes the lease for good."""
        with self._lock:
            self._is_released = True
            if self._written is not None:
                with suppress(OSError):  # the lease then lapses by itself
                    self.store.remove(self._key)

    def _is_due(self, wanted: Lease) -> bool:
        written = self._written
        if written is None:
            return bool(wanted.versions or wanted.stages or wanted.follows)
        if replace(written, renewed_at=wanted.renewed_at) != wanted:
            return True
        return abs(self._clock() - written.renewed_at) >= RENEW_S


def list_leases(store: Store) -> list[Lease]:
    """The leases that have not lapsed."""
    now = time.time()
    return [lease for lease in _read_leases(store, FOLDER).values() if not lease.has_lapsed(now)]


def list_served_versions(store: Store) -> dict[str, list[str]]:
    """Returns, for each `NAME@VERSION`, the endpoints that serve that version or are being updated to it."""
    endpoints: dict[str, set[str]] = {}
    for lease in list_leases(store):
        for version in lease.versions:
            endpoints.setdefault(version, set()).add(lease.endpoint)
    return {version: sorted(names) for version, names in endpoints.items()}


def list_driverless_endpoints(store: Store, stage: str) -> list[str]:
    """The endpoints that serve `stage`, a `NAME@STAGE`, and have no driver to apply a promotion."""
    leases = [lease for lease in list_leases(store) if stage in lease.stages]
    driven = {lease.endpoint for lease in leases if lease.holder == "driver"}
    return sorted({lease.endpoint for lease in leases} - driven)


def release_endpoint(store: Store, endpoint: str) -> None:
    """Removes all leases of an endpoint that has stopped, including the leases of killed processes."""
    with suppress(OSError):  # the leases then lapse by themselves
        store.remove(f"{FOLDER}/{endpoint}/")


def _remove_lapsed(store: Store, endpoint: str, now: float) -> None:
    leases = _read_leases(store, f"{FOLDER}/{endpoint}")
    store.remove(*(key for key, lease in leases.items() if lease.has_lapsed(now)))


def _read_leases(store: Store, folder: str) -> dict[str, Lease]:
    """Returns the leases in `folder`, by key. A corrupt lease is left out, since a live holder writes it again."""
    leases = {}
    for key, content in read_all(store, store.list(folder)).items():
        if (lease := decode_lease(content)) is not None:
            leases[key] = lease
    return leases


def decode_lease(content: bytes) -> Lease | None:
    """Decodes a stored lease. Returns None if `content` is corrupt, or has an unknown format."""
    try:
        saved = upgrade_lease(json.loads(content), "lease")
        versions = tuple(saved["versions"])
        stages = tuple(saved["stages"])
        follows = tuple(saved["follows"])
        return Lease(saved["endpoint"], saved["holder"], versions, stages, float(saved["renewed_at"]), follows)
    except (ArtifactError, ValueError, TypeError, KeyError):
        return None


def _sort(names: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted(set(names)))
