"""Says in a few words how a job differs from the stored run of its name."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from lmray.common.redaction import redact_urls

MAX_LISTED = 8
MAX_VALUE_CHARS = 80
_UPLOAD = re.compile(r"(.*/)?(uploads/[0-9a-f]{16}|_ray_pkg_\w+)/")
"""The folder of an uploaded file, which changes with its content and which its user has never seen."""


def describe_rows(before: Mapping[str, int], now: Mapping[str, int]) -> list[str]:
    """The sources whose number of rows differs between the `source_rows` of two plans."""
    old = _count_rows(before)
    new = _count_rows(now)
    pairs = [(source, source) for source in old if source in new]
    gone = [source for source in old if source not in new]
    added = [source for source in new if source not in old]
    pairs += zip(gone, added, strict=False)  # these have moved, or were replaced

    changes = []
    for old_source, source in pairs:
        if old[old_source] != new[source]:
            subject = "" if source == old_source else f"`{source}` "
            changes.append(f"`{old_source}` had {old[old_source]:,} rows and {subject}now has {new[source]:,}")
    return changes


def describe_edit(source_rows: Mapping[str, int]) -> str:
    """For data that differs although no source has another number of rows. A plan has one digest for all sources."""
    sources = [f"`{source}`" for source in _count_rows(source_rows)]
    if not sources:
        return "its rows were edited, or are now read differently"
    return f"{join_some(sources, ' or ')} has as many rows as before, but they were edited or are now read differently"


def describe_fields(before: object, now: object, key: str = "") -> Iterator[str]:
    """A phrase for each innermost value in which two trees of settings differ."""
    if isinstance(before, Mapping) and isinstance(now, Mapping):
        for name in sorted({*before, *now}):
            yield from describe_fields(before.get(name), now.get(name), f"{key}.{name}".lstrip("."))
    elif isinstance(before, list | tuple) and isinstance(now, list | tuple):
        yield from _describe_lists(list(before), list(now), key)
    elif _strip_upload(before) != _strip_upload(now):
        old = _format_value(before)
        new = _format_value(now)
        yield f"{key} changed" if old == new else f"{key}: {old} -> {new}"


def join_some(phrases: Sequence[str], separator: str = "; ") -> str:
    shown = list(phrases[:MAX_LISTED])
    if len(phrases) > MAX_LISTED:
        shown.append(f"{len(phrases) - MAX_LISTED} more")
    return separator.join(shown)


def _describe_lists(before: list[object], now: list[object], key: str) -> Iterator[str]:
    if before == now:
        return
    if len(before) == len(now) and not all(isinstance(item, str) for item in now):
        for index, pair in enumerate(zip(before, now, strict=True)):
            yield from describe_fields(*pair, f"{key}.{index}")
        return

    old = [f"`{_format_value(item)}`" for item in before]
    new = [f"`{_format_value(item)}`" for item in now]
    changes = []
    if added := [item for item in new if item not in old]:
        changes.append(f"gained {join_some(added, ', ')}")
    if removed := [item for item in old if item not in new]:
        changes.append(f"lost {join_some(removed, ', ')}")
    if not changes:
        changes.append("has another order" if old != new and len(old) == len(new) else "changed")
    yield f"{key} {' and '.join(changes)}"


def _format_value(value: object) -> str:
    """A section goes by its source or its name. A URL is redacted first, since half of one may not be recognized."""
    if isinstance(value, Mapping):
        value = value.get("source") or value.get("name") or value
    text = redact_urls(str(_strip_upload(value)))
    return text if len(text) <= MAX_VALUE_CHARS else f"{text[: MAX_VALUE_CHARS // 2]}...{text[-MAX_VALUE_CHARS // 2 :]}"


def _strip_upload(value: object) -> object:
    upload = _UPLOAD.match(value) if isinstance(value, str) else None
    return upload.string[upload.end() :] if upload else value


def _count_rows(source_rows: Mapping[str, int]) -> Counter[str]:
    """The rows by the name that the user knows a source by."""
    counts = Counter[str]()
    for source, count in source_rows.items():
        counts[_format_value(source)] += count
    return counts
