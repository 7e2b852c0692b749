"""Version selection and retry policy of a request: the only place that decides whether a request is sent again.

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

from lmray.engines.base import Request
from lmray.errors import (
    AdapterCacheFullError,
    ArtifactError,
    CapacityError,
    DataError,
    LmrayError,
    RemoteError,
    did_you_mean,
)
from lmray.serve.models.canaries import Canaries, CanaryComparison, to_response_id
from lmray.serve.models.catalog import AdapterCatalog, CatalogEntry

MAX_ATTEMPTS = 2
"""Attempts per version when replicas die. Low, so that a request that crashes replicas does not crash all of them."""
FAILOVER_TIMEOUT_S = 10.0
"""Time that a request whose replica died may wait for capacity on the others: it had already been admitted."""
RETRY_INTERVAL_S = 0.25


@dataclass
class RequestGroup:
    """Routing arguments and admission state shared by the completions of one HTTP request."""

    stage: str = ""
    """From `NAME@STAGE`. Empty: the current version, with the canary's share of the traffic."""
    key: str = ""
    """Name of the API key, for sticky canary routing. Empty if the endpoint has no keys."""
    num_admitted: int = 0
    """Completions that were sent and not rejected by backpressure."""
    has_started: bool = False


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
        return replace(self._request, id=self._request.id + suffix, adapter=self._version)

    def record_token(self) -> None:
        if self._has_started:
            return
        self._has_started = self._group.has_started = True
        if (comparison := self._comparison) is not None:
            ttft_s = self._clock() - self._sent_s
            version = self._version or ""
            self._canaries.record_first_token(comparison, version, request_id=self._request.id, first_token_s=ttft_s)
            if self._previous_was_lost:
                self._canaries.record_lost(comparison, now_s=self._clock())

    async def prepare_retry(self, error: LmrayError) -> bool:
        """Records `error`, waits as needed and sets up the next attempt. Returns False if there is none."""
        if not self._has_started and await self._fail_over(error):
            return True
        self._record_failure(error)
        return not self._has_started and (await self._fall_back(error) or await self._wait_for_group(error))

    async def _fail_over(self, error: LmrayError) -> bool:
        if isinstance(error, RemoteError) and self._attempt < MAX_ATTEMPTS:
            self._attempt += 1
            self._lost_s = self._clock()
            return True
        if not _is_backpressure(error) or self._lost_s is None or self._clock() - self._lost_s > FAILOVER_TIMEOUT_S:
            return False
        await asyncio.sleep(RETRY_INTERVAL_S)
        return True

    async def _fall_back(self, error: LmrayError) -> bool:
        self._versions = self._versions or await self._find_replacement(error)
        if not self._versions:
            return False
        self._previous_was_lost = isinstance(error, RemoteError)
        self._use_next_version()
        return True

    async def _wait_for_group(self, error: LmrayError) -> bool:
        if not _is_backpressure(error):
            return False
        self._group.num_admitted -= 1
        if not (self._group.has_started or self._group.num_admitted):
            return False
        await asyncio.sleep(RETRY_INTERVAL_S)
        self._start_over()
        return True

    def _start_over(self) -> None:
        self._group.num_admitted += 1
        self._versions, self._comparison = self._choose_versions()
        self._previous_was_lost = False
        self._use_next_version()

    def _use_next_version(self) -> None:
        self._version = self._versions.pop(0)
        self._attempt = 1
        self._sent_s = self._clock()
        self._lost_s: float | None = None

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
        response_id = to_response_id(self._request.id)  # all completions of one HTTP request use one version
        sticky_keys = {"request": response_id, "key": self._group.key or response_id}
        chosen, comparison = self._canaries.choose(name, entry, sticky_keys)
        return list(dict.fromkeys((chosen.ref, entry.current.ref))), comparison

    async def _find_replacement(self, error: LmrayError) -> list[str | None]:
        """The version to try, if any, after the last chosen one failed with `error`."""
        name = self._request.adapter
        version = self._version
        entry = self._catalog.get_entry(name or "")
        if name is None or version is None or entry is None or self._names_canary_stage(entry):
            return []
        other = None
        if isinstance(error, ArtifactError):  # replicas reject its weights
            other = await self._catalog.reject(name, version, str(error))
        elif isinstance(error, AdapterCacheFullError):  # replicas may have seen a newer promotion
            other = await self._catalog.read_current(name)
        return [other.ref] if other is not None and other.ref != version else []

    def _names_canary_stage(self, entry: CatalogEntry) -> bool:
        return entry.settings is not None and self._group.stage == entry.settings.stage

    def _record_failure(self, error: LmrayError) -> None:
        """Load and client errors do not count against a version. A replica's death before the first token counts only
        if the current version then succeeds (`record_token`)."""
        if self._comparison is None or isinstance(error, CapacityError | DataError):
            return
        if not isinstance(error, RemoteError):
            self._canaries.record_failure(self._comparison, self._version or "", has_started=self._has_started)
        elif self._has_started:
            self._canaries.record_crash(self._comparison, self._version or "", now_s=self._clock())


def _is_backpressure(error: LmrayError) -> bool:
    return isinstance(error, CapacityError) and not isinstance(error, AdapterCacheFullError)
