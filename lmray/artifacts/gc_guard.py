"""Keeping and removing at the same moment: an artifact's files are there before anything lists them, and a file that
two versions share is stored once, so what removes files and what lists them must hear of each other.

`objects/.removal.json` says whether files are being removed, and changes with every removal. Whoever keeps something
looks at it before and after: where it changed, all is done again, and what is there already is not written twice.
"""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from lmray.errors import CapacityError
from lmray.storage.store import Store

KEY = "objects/.removal.json"
LOOK_S = 1.0
"""Between two looks at a removal that is under way."""
LOST_S = 120.0
"""One that gave no sign for so long was killed: longer than a single request of it may wait for a bucket."""


def undisturbed(store: Store, write: Callable[[], None], **waiting: Any) -> None:
    """Does `write`, which stores files and then lists them; again where files were removed meanwhile."""
    before = at_rest(store, **waiting)
    while True:
        write()
        after = at_rest(store, **waiting)
        if after == before:
            return
        before = after


def at_rest(
    store: Store, *, clock: Callable[[], float] = time.monotonic, sleep: Callable[[float], None] = time.sleep
) -> bytes | None:
    """What the store says of removals, once none is under way."""
    seen, since, looked = None, 0.0, 0.0
    while _is_running(document := store.get(KEY)):
        now = clock()
        if document != seen or now - looked > LOST_S / 4:  # where this process could not look, the other may wait too
            seen, since = document, now
        elif now - since >= LOST_S:
            store.compare_and_swap(KEY, document, _document(running=False))
            continue
        looked = now
        sleep(LOOK_S)
    return document


@contextmanager
def removing(store: Store, **waiting: Any) -> Iterator[Callable[[], None]]:
    """Within the block this process alone removes files. It calls what it is given before each of them, which raises
    CapacityError where another process has taken over."""
    mine = _document(running=True)
    while not store.compare_and_swap(KEY, at_rest(store, **waiting), mine):
        continue

    def sign() -> None:
        nonlocal mine
        following = _document(running=True)
        if not store.compare_and_swap(KEY, mine, following):
            raise CapacityError(store.place, "another process took over, for this one gave no sign", hint="try again")
        mine = following

    try:
        yield sign
    finally:
        store.compare_and_swap(KEY, mine, _document(running=False))


def _document(*, running: bool) -> bytes:
    """Equal to no other."""
    return (json.dumps({"running": running, "sign": secrets.token_hex(8)}) + "\n").encode()


def _is_running(document: bytes | None) -> bool:
    try:
        return bool(json.loads(document or b"{}").get("running"))
    except (ValueError, AttributeError):  # spoilt: nobody writes it
        return False
