"""What `lmray gc` must leave to the dispatchers of a store's endpoints."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable

from lmray.store.storage.store import Store, read_all

_ID = re.compile(r"(?:ftjob-|batch_|file-)[0-9a-f]{28}")
_ACTIVE_KEY = re.compile(r"endpoints/[^/]+/active-[^/]+\.json")


def list_ids_in_use(store: Store, keys: Iterable[str]) -> set[str]:
    """The ids of the teams' unsettled jobs and batches, and of their files. `keys`: all of the store's."""
    ids = set[str]()
    for document in read_all(store, filter(_ACTIVE_KEY.fullmatch, keys)).values():
        ids.update(_ID.findall(document.decode(errors="replace")))
    return ids


def list_watched_submissions(submissions: Iterable[str], keys: Iterable[str], in_use: Collection[str]) -> set[str]:
    """The `submissions` that a dispatcher may still ask about, and would start again if they were unknown: those of the
    work `in_use`, and those of another store's teams. `keys`: all of this store's."""
    known = {key.rpartition("/")[2].removesuffix(".json") for key in keys if key.startswith("endpoints/")}
    settled = known.difference(in_use)
    return {id for id in submissions if (match := _ID.match(id)) and match[0] not in settled}
