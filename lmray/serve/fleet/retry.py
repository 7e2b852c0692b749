"""Version selection and retry policy of a request: the only place that decides whether a request is sent again.

All completions of an HTTP request come from one version, which its response names: that of the first token of any.
Nothing is retried after the first token. Before it, these rules apply in order:

1. The replica died: resend the same version, and wait up to `FAILOVER_TIMEOUT_S` if the other replicas are full.
2. The version failed: fall back from the canary to the current version, from weights that replicas reject to the
   previous version, or to a just-promoted version that took its cache slot.
3. Backpressure: wait and start over, unless no completion of the same HTTP request was admitted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, replace

from lmray.errors import (
    AdapterCacheFullError,
    ArtifactError,
    CapacityError,
    DataError,
    LmrayError,
    RemoteError,
    did_you_mean,
)
from lmray.inference.engines.base import Request
from lmray.inference.protocol.failures import StarvedError
from lmray.serve.models.canaries import Canaries, CanaryComparison, to_response_id
from lmray.serve.models.catalog import AdapterCatalog, CatalogEntry
from lmray.store.artifacts.artifact import Artifact

MAX_ATTEMPTS = 2
"""Attempts per version when replicas die. Low, so that a request that crashes replicas does not crash all of them."""
FAILOVER_TIMEOUT_S = 10.0
"""Time that a request whose replica died may wait for capacity on the others: it had already been admitted."""
RETRY_INTERVAL_S = 0.25
"""Pause before a request that met backpressure is sent again."""


@dataclass
class RequestGroup:
    """Routing arguments and admission state shared by the completions of one HTTP request."""

    stage: str = ""
    """The stage named as `NAME@STAGE`. If empty, the current version answers, or the canary for its share."""
    key: str = ""
    """Name of the API key, for sticky canary routing. Empty if the endpoint has no keys."""
    num_admitted: int = 0
    """Completions that were sent and not rejected by backpressure."""
    has_started: bool = False
    """Whether any of the completions has had its first token."""
    version: str | None = None
    """The `NAME@VERSION` of the adapter that gave that token."""
    skips_canary: bool = False
    """Whether the current version answers also in the canary's share."""
    counted_id: str | None = None
    """The id of the only completion that counts toward a canary comparison. None: all count."""


class _OtherVersionError(LmrayError):
    """An attempt's first token is from another version than the first token of its group."""


class Attempts:
    """The attempts of one request, and their canary statistics. Raises ArtifactError for an unknown adapter."""

    def __init__(
        self,
        request: Request,
        group: RequestGroup,
        catalog: AdapterCatalog,
        canaries: Canaries,
        clock: Callable[[], float],
    ):
        self._request = request
        self._group = group
        self._catalog = catalog
        self._canaries = canaries
        self._clock = clock
        self._has_started = False
        self._start_over()

    @property
    def request(self) -> Request:
        """The request to send now. A resend has a new id: a replica presumed dead may still run the first one."""
        suffix = "" if self._attempt == 1 else f"-{self._attempt}"
        # A canary is compared by its TTFT, which `record_token` takes from the clock.
        hold_s = self._request.first_token_hold_s if self._comparison is None else 0.0
        return replace(self._request, id=self._request.id + suffix, adapter=self._version, first_token_hold_s=hold_s)

    def record_token(self) -> None:
        """Notes that a token arrived. The first one rules out retries, and counts toward the canary comparison. Raises
        an LmrayError for `prepare_retry` if the token must not be passed on."""
        if self._has_started:
            return
        if self._group.version not in (None, self._version):
            raise _OtherVersionError(f"adapter `{self._version}`", "is not the version of the response")
        self._has_started = True
        self._group.has_started = True
        self._group.version = self._version

        comparison = self._comparison
        if comparison is None:
            return
        ttft_s = self._clock() - self._sent_s
        version = self._version or ""
        self._canaries.record_first_token(comparison, version, request_id=self._request.id, first_token_s=ttft_s)
        # Only now are the dead replicas held against the canary: the same request works on another version.
        if self._previous_was_lost:
            self._canaries.record_lost(comparison, now_s=self._clock())

    async def prepare_retry(self, error: LmrayError) -> bool:
        """Records `error`, waits as needed and sets up the next attempt. Returns False if there is none."""
        if isinstance(error, StarvedError):  # no replica has died, and no other version has a replica either
            return False

        if isinstance(error, _OtherVersionError):
            self._versions = [self._group.version]
            self._comparison = None
            self._use_next_version()
            return True

        if not self._has_started and await self._fail_over(error):
            return True

        # Recorded after failover, which gives the version another chance, and before a fallback replaces it.
        self._record_failure(error)
        if self._has_started:  # another attempt would repeat tokens that were already passed on
            return False

        if await self._fall_back(error):
            return True
        return await self._wait_for_group(error)

    async def _fail_over(self, error: LmrayError) -> bool:
        """Returns whether to resend the same version because its replica died. Pauses if the others are full."""
        if isinstance(error, RemoteError) and self._attempt < MAX_ATTEMPTS:
            self._attempt += 1
            self._lost_s = self._clock()
            return True

        if not _is_backpressure(error) or self._lost_s is None:
            return False
        if self._clock() - self._lost_s > FAILOVER_TIMEOUT_S:
            return False
        await asyncio.sleep(RETRY_INTERVAL_S)
        return True

    async def _fall_back(self, error: LmrayError) -> bool:
        """Switches to another version of the adapter. Returns False if there is none to try."""
        if self._group.version is not None and self._group.version == self._version:  # the response has begun with it
            return False

        if not self._versions:
            self._versions = await self._find_replacement(error)
        if not self._versions:
            return False

        self._previous_was_lost = isinstance(error, RemoteError)
        self._use_next_version()
        return True

    async def _wait_for_group(self, error: LmrayError) -> bool:
        """After backpressure, pauses and starts over if another completion of the HTTP request was admitted. Returns
        whether it did."""
        if not _is_backpressure(error):
            return False

        # An error in one completion ends the whole HTTP request, which would waste the work of those admitted.
        self._group.num_admitted -= 1
        if not (self._group.has_started or self._group.num_admitted):
            return False

        await asyncio.sleep(RETRY_INTERVAL_S)
        self._start_over()
        return True

    def _start_over(self) -> None:
        """Chooses the versions anew, and counts the request as admitted until backpressure rejects it."""
        self._group.num_admitted += 1
        self._versions, self._comparison = self._choose_versions()
        if self._group.version not in (None, self._versions[0]):  # a promotion or a fallback since the response began
            self._versions = [self._group.version]
            self._comparison = None
        self._previous_was_lost = False
        self._use_next_version()

    def _use_next_version(self) -> None:
        self._version = self._versions.pop(0)
        self._attempt = 1
        self._sent_s = self._clock()
        self._lost_s: float | None = None
        """The time at which a replica died during an attempt with this version, if one did."""

    def _choose_versions(self) -> tuple[list[str | None], CanaryComparison | None]:
        """Adapter handles to try in order, and the canary comparison that the request counts toward."""
        name = self._request.adapter
        if name is None or "@" in name:  # the base model, or one version of a team's fine-tuned model
            return [name], None

        entry = self._catalog.get_entry(name)
        if entry is None or entry.current is None:
            raise ArtifactError(f"adapter `{name}`", "is not served", hint=did_you_mean(name, self._catalog.names))

        if self._group.stage:
            canary = entry.canary if self._names_canary_stage(entry) else None
            return [(canary or entry.current).ref], None

        chosen, comparison = choose_version(name, entry, self._request.id, self._group, self._canaries)
        if self._group.counted_id not in (None, self._request.id):
            comparison = None
        versions: list[str | None] = [chosen.ref]
        if chosen.ref != entry.current.ref:  # a canary falls back to the current version
            versions.append(entry.current.ref)
        return versions, comparison

    async def _find_replacement(self, error: LmrayError) -> list[str | None]:
        """The version to try, if any, after the last chosen one failed with `error`."""
        name = self._request.adapter
        version = self._version
        entry = self._catalog.get_entry(name or "")
        if name is None or version is None or entry is None or self._names_canary_stage(entry):
            return []

        replacement = None
        if isinstance(error, ArtifactError):  # replicas reject its weights
            replacement = await self._catalog.reject(name, version, str(error))
        elif isinstance(error, AdapterCacheFullError):  # replicas may have seen a newer promotion
            replacement = await self._catalog.read_current(name)

        if replacement is None or replacement.ref == version:
            return []
        return [replacement.ref]

    def _names_canary_stage(self, entry: CatalogEntry) -> bool:
        """Whether the request asks for the adapter's canary by its stage."""
        return entry.settings is not None and self._group.stage == entry.settings.stage

    def _record_failure(self, error: LmrayError) -> None:
        """Counts `error` against the version in the canary comparison, unless load or the client caused it. A replica's
        death before the first token counts only if the current version then succeeds (`record_token`)."""
        if self._comparison is None or isinstance(error, CapacityError | DataError):
            return

        if not isinstance(error, RemoteError):
            self._canaries.record_failure(self._comparison, self._version or "", has_started=self._has_started)
        elif self._has_started:
            self._canaries.record_crash(self._comparison, self._version or "", now_s=self._clock())


def choose_version(
    name: str, entry: CatalogEntry, request_id: str, group: RequestGroup, canaries: Canaries
) -> tuple[Artifact, CanaryComparison | None]:
    """The version that the traffic split gives a request for the adapter `name`, and their comparison."""
    assert entry.current is not None
    response_id = to_response_id(request_id)  # all completions of one HTTP request use one version
    chosen, comparison = canaries.choose(name, entry, {"request": response_id, "key": group.key or response_id})
    if group.skips_canary:
        return entry.current, comparison
    return chosen, comparison


def _is_backpressure(error: LmrayError) -> bool:
    """Whether `error` says that the replicas have no room for the request, as opposed to none for its adapter."""
    return isinstance(error, CapacityError) and not isinstance(error, AdapterCacheFullError)
