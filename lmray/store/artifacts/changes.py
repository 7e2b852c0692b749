"""Lets endpoints follow a registry in a bucket with one request per poll, however many artifacts the registry has.

Whoever changes an artifact adds its name to a short change log, and a follower lists only the artifacts named there.
The log may be incomplete: a writer may be killed before it writes the log, and a change by hand is not in it. So a
follower also lists the whole registry from time to time, and less often if the registry is large.
"""

from __future__ import annotations

import json
import math
import random
import secrets
import time
from collections import defaultdict
from collections.abc import Callable, Mapping

from pydantic import TypeAdapter

from lmray.common.logs import get_logger
from lmray.errors import LmrayError
from lmray.store.storage.bucket_store import BucketListing, BucketStore
from lmray.store.storage.listings import PAGE_KEYS
from lmray.store.storage.store import KeyListing, Store

KEY = "artifacts/.changes.json"
MAX_CHANGES = 100
"""How many changes the log holds. A follower that has missed more changes lists the whole registry."""
MAX_JITTER_S = 0.5
PAGE_INTERVAL_S = 30.0
"""The time between two listings of the whole registry is this many seconds for each page of the listing."""
Change = tuple[str, str]
"""An artifact's name, and a token that tells this change from all others."""
_CHANGES = TypeAdapter(list[Change])
logger = get_logger(__name__)


def announce_change(store: Store, *names: str) -> None:
    """Tells followers that the versions or stages of the artifacts `names` have changed. Call it after the change."""
    if not names or not isinstance(store, BucketStore):
        return
    added = [(name, secrets.token_hex(6)) for name in names]
    try:
        while True:
            document = store.get(KEY)
            changes = [*_parse(document), *added][-MAX_CHANGES:]
            if store.compare_and_swap(KEY, document, json.dumps(changes).encode()):
                return
            time.sleep(random.uniform(0.0, MAX_JITTER_S))  # or concurrent writers would keep colliding
    except (OSError, LmrayError) as error:  # the change itself has succeeded
        logger.warning("endpoints will see the change of `%s` only at their next full listing: %s", names[0], error)


class RegistryFollower:
    """Keeps an up-to-date listing of the keys of each artifact in a store. Use it on one thread at a time."""

    def __init__(self, store: Store, clock: Callable[[], float] = time.monotonic):
        self._store = store
        self._clock = clock
        self._listings: dict[str, KeyListing] = {}
        self._seen = set[Change]()
        self._due_s = -math.inf

    def list_artifacts(self) -> Mapping[str, KeyListing]:
        """Returns, by artifact name, a listing with that artifact's keys. Raises OSError if the store is unreadable."""
        store = self._store
        if not isinstance(store, BucketStore):
            return dict.fromkeys(store.folders("artifacts"), store)

        # The log is read first, so that a change during a listing is new to the next call.
        changes = set(_parse(store.get(KEY)))
        unseen = changes - self._seen
        if self._clock() >= self._due_s or len(unseen) >= MAX_CHANGES:
            self._list_all(store)
        else:
            for name in {name for name, _ in unseen}:
                folder = f"artifacts/{name}"
                self._listings[name] = store.snapshot(folder)
                if not self._listings[name].list(folder):
                    del self._listings[name]
        self._seen = changes
        return self._listings

    def _list_all(self, store: BucketStore) -> None:
        listing = store.snapshot("artifacts")
        keys = listing.list("artifacts")
        stamps = defaultdict[str, dict[str, tuple[int | str, ...]]](dict)
        for key in keys:
            if key.count("/") > 1 and (stamp := listing.stamp(key)) is not None:
                stamps[key.split("/")[1]][key] = stamp

        self._listings = {name: BucketListing(own) for name, own in stamps.items()}
        self._due_s = self._clock() + (len(keys) // PAGE_KEYS + 1) * PAGE_INTERVAL_S


def _parse(document: bytes | None) -> list[Change]:
    try:
        return _CHANGES.validate_json(document or b"[]")
    except ValueError:  # the next change replaces the corrupt log
        return []
