"""Human-readable sizes, counts and durations."""

from __future__ import annotations

import re

UNIT_SECONDS = {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400}


def human_bytes(num_bytes: float) -> str:
    """`1536` -> `1.5 KiB`."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if abs(num_bytes) < 1024 or unit == "GiB":
            return f"{num_bytes:.0f} {unit}" if unit == "B" else f"{num_bytes:.1f} {unit}"
        num_bytes /= 1024
    raise AssertionError("unreachable")


def human_count(count: float) -> str:
    """`134515008` -> `134.5M`."""
    for unit in ("", "k", "M"):
        if abs(count) < 1000:
            return f"{count:.0f}" if not unit else f"{count:.1f}{unit}"
        count /= 1000
    return f"{count:.1f}B"


def human_seconds(seconds: float) -> str:
    """`3725` -> `1 h 02 min`; `65` -> `1 min 05 s`; `3.14` -> `3.1 s`."""
    if round(seconds, 1) < 60:
        return f"{seconds:.1f} s"
    minutes, rest = divmod(round(seconds), 60)
    if minutes < 60:
        return f"{minutes} min {rest:02d} s"
    hours, minutes = divmod(minutes, 60)
    return f"{hours} h {minutes:02d} min"


def parse_seconds(text: str) -> float | None:
    """`90m` or `1.5 h` -> `5400.0`; None if `text` is no duration."""
    match = re.fullmatch(r"(\d+(?:\.\d+)?) ?(s|m|min|h|d)", text)
    return None if match is None else float(match[1]) * UNIT_SECONDS[match[2]]
