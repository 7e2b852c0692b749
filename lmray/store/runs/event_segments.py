"""A run's event log in a bucket. An object cannot be appended to, so the log of an unfinished run is in segments.

The first segment is `events.jsonl` itself. Each further one is named after the length and the digest of all that
precedes it, so a reader follows a chain, and ignores what a merge or an earlier attempt has left beside it. Every
upload replaces one segment with the log from there to its end, which is atomic. A finished run has only `events.jsonl`.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

from lmray.store.run_folder import RunFolder
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.store import Store, read_all

BLOCK_BYTES = (4 * 2**10, 64 * 2**10, 2**20)
"""An upload begins at the last block of the first size. When the log fills a larger block, that block's segments are
merged. So a byte is uploaded a bounded number of times, and a log has at most 32 segments and one for each MiB."""
_SUFFIX = re.compile(r"(?<=events\.jsonl)\.(?P<offset>\d{12})-[0-9a-f]{16}$")
Stamp = tuple[int | str, ...]


def get_file_name(name: str) -> str:
    """The name of the log if `name` is that of a segment; otherwise `name`."""
    return _SUFFIX.sub("", name)


def get_offset(segment: str) -> int:
    """Where in its log the segment of this name begins."""
    match = _SUFFIX.search(segment)
    return int(match["offset"]) if match else 0


def name_segment(log: str, preceding: bytes) -> str:
    """The name of the segment of `log` that follows the content `preceding`."""
    return _format_name(log, len(preceding), hashlib.sha256(preceding).hexdigest())


def select_segments(log: str, names: Iterable[str]) -> list[str]:
    """Those of `names` that are segments of `log`, by offset."""
    return sorted(name for name in names if get_file_name(name) == log)


def choose_segment(log: str, chain: Sequence[str], content: bytes) -> str:
    """The segment to upload, so that the bucket holds `content`. `chain`: the stored segments, and the next one."""
    # A resume drops the events after its checkpoint, and so the segments that follow them.
    last = next((name for name in reversed(chain) if name == name_segment(log, content[: get_offset(name)])), log)
    num_stored = get_offset(last)

    filled = [size for size in BLOCK_BYTES if len(content) // size > num_stored // size]
    block_bytes = max(filled, default=BLOCK_BYTES[0])
    block_start = num_stored // block_bytes * block_bytes
    return next((name for name in chain if get_offset(name) >= block_start), log)


def join_segments(
    log: str, listed: Collection[str], read: Callable[[str], bytes | None]
) -> tuple[bytes, list[str]] | None:
    """The content of `log`, and the segments that hold it. None if one was removed after it was `listed`."""
    content = bytearray()
    digest = hashlib.sha256()
    segments: list[str] = []
    name = log
    while name in listed and name not in segments:  # an empty segment would follow itself
        part = read(name)
        if part is None:
            return None
        segments.append(name)
        content += part
        digest.update(part)
        name = _format_name(log, len(content), digest.hexdigest())
    return bytes(content), segments


def read_event_log(store: Store, folder: str) -> bytes:
    """The event log of the run at `folder` of `store`; empty if it has none."""
    log = f"{folder}/{RunFolder.EVENTS}"
    while True:
        stamps = {}
        first = store.get(log) or b""
        if len(first) >= BLOCK_BYTES[0] and not isinstance(store, FileStore):
            stamps = store.scan(folder).stamps
        if RunFolder.EVENTS not in stamps:
            return first

        keys = [f"{folder}/{name}" for name in select_segments(RunFolder.EVENTS, stamps)]
        parts = read_all(store, keys[1:])
        if stamps[RunFolder.EVENTS][-1] == len(first):
            parts[log] = first
        else:  # it was replaced before the listing
            parts |= read_all(store, [log])
        if (joined := join_segments(log, keys, parts.get)) is not None:
            return joined[0]


def combine_stamps(stamps: Mapping[str, Stamp]) -> dict[str, Stamp]:
    """The `stamps` of a run's folder by file name, with one stamp for all segments of its event log."""
    combined = dict(stamps)
    parts = [combined.pop(name) for name in select_segments(RunFolder.EVENTS, stamps)]
    if parts:
        modified_ns = max(int(part[0]) for part in parts)
        num_bytes = sum(int(part[-1]) for part in parts)
        combined[RunFolder.EVENTS] = (modified_ns, *(part[1] for part in parts), num_bytes)
    return combined


def _format_name(log: str, offset: int, digest: str) -> str:
    return f"{log}.{offset:012d}-{digest[:16]}" if offset else log
