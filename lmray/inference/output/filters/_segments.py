"""Searches streamed text segment by segment, such that no match spans two segments.

Matches contain no spaces, except for grouped numbers (`4111 1111 1111 1111`, `GB29 NWBK 6016 ...`, `+1 415 555 2671
ext. 5`). So a segment ends after a word; after a word with a digit it extends until two words without one.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache

MAX_LENGTH = 256
"""Maximum characters of a segment. Longer segments are searched in overlapping windows."""
MAX_MATCH = 128
"""Maximum characters of a match with spaces."""
_WORD = re.compile(r"(\S*)(\s?)")
_INNER_SPACES = frozenset((" ", "\t"))
"""Whitespace that may occur within a number."""
_NO_SPACES = ((0x0E00, 0x0EFF), (0x2E80, 0x10FFFF))
"""Scripts without spaces, such as Thai and Japanese, where most patterns would treat a number as part of a word."""
_DASHES = frozenset("\u2010\u2011\u2012\u2013\u2014\u2015\u2212\u30fc\uff70")


@dataclass(frozen=True)
class MatchSpan:
    """A match in a text."""

    start: int
    end: int
    kind: str


Search = Callable[[str], Sequence[MatchSpan]]
"""Returns the non-overlapping matches in a text, in order."""


def normalize_text(text: str) -> str:
    """Normalizes `text` for ASCII patterns, preserving its length: full-width characters become narrow, dashes become
    hyphens, and scripts without spaces become newlines, which no match contains."""
    return text if text.isascii() else "".join(map(_normalize_char, text))


@lru_cache(maxsize=2**14)
def _normalize_char(char: str) -> str:
    if char in _DASHES:
        return "-"
    narrow = unicodedata.normalize("NFKC", char)
    if len(narrow) == 1 and narrow.isascii():
        return narrow
    return "\n" if any(first <= ord(char) <= last for first, last in _NO_SPACES) else char


class SegmentedStream:
    """Filters one streamed text."""

    def __init__(self, search: Search, replace: Callable[[str], str] | None):
        """`replace` maps the kind of a match to its replacement. None: a match ends the text."""
        self.stopped = False
        self._search = search
        self._replace = replace
        self._held = ""
        self._in_match = False
        """The rest of the current word belongs to a match that was longer than a segment."""

    def push(self, piece: str, *, last: bool) -> tuple[str, list[str]]:
        """Returns the text that is safe to emit and the kinds of the new matches. `last` marks the final chunk."""
        text = self._held + piece
        start = 0
        sent = []
        kinds = []
        normalized = normalize_text(text)
        while (segment := self._next_segment(normalized, start, last=last)) is not None:
            end, spans = segment
            for span in spans:
                sent.append(text[start : span.start])
                kinds.append(span.kind)
                if self._replace is None:
                    self.stopped = True
                    self._held = ""
                    return "".join(sent), kinds
                sent.append(self._replace(span.kind))
                start = span.end
            sent.append(text[start:end])
            start = end
            if self._in_match:
                start = _find_word_end(normalized, start)
                self._in_match = start == len(normalized)
        self._held = text[start:]
        return "".join(sent), kinds

    def _next_segment(self, normalized: str, start: int, *, last: bool) -> tuple[int, Sequence[MatchSpan]] | None:
        """The end of the segment that starts at `start`, and its matches; None if more text is needed."""
        if start == len(normalized):
            return None
        if self._in_match:
            return start, ()
        if (end := _find_segment_end(normalized, start, last=last)) is not None:
            return end, self._find_matches(normalized, start, end)
        if len(normalized) - start < MAX_LENGTH:
            return None
        end = cut = start + MAX_LENGTH
        spans = self._find_matches(normalized, start, end)
        cut -= MAX_MATCH
        cut = next((span.end for span in spans if span.start < cut < span.end), cut)
        self._in_match = cut == end
        return cut, [span for span in spans if span.end <= cut]

    def _find_matches(self, normalized: str, start: int, end: int) -> list[MatchSpan]:
        spans = self._search(normalized[start:end])
        return [MatchSpan(start + span.start, start + span.end, span.kind) for span in spans]


def _find_segment_end(normalized: str, start: int, *, last: bool) -> int | None:
    """The end of the segment that starts at `start`; None if it is incomplete or too long."""
    at = start
    limit = start + MAX_LENGTH
    before = False
    while (match := _WORD.match(normalized, at, limit)) is not None and match.group(2):
        word = match.group(1)
        at = match.end()
        joins = _is_number_part(word) if word else before
        if match.group(2) not in _INNER_SPACES or not (joins or before):
            return at
        before = joins
    return len(normalized) if last and len(normalized) <= limit else None


def _is_number_part(word: str) -> bool:
    """True if `word` may start or continue a grouped number: it has a digit, or no letter."""
    return any(map(str.isdigit, word)) or not any(map(str.isalpha, word))


def _find_word_end(normalized: str, start: int) -> int:
    match = _WORD.match(normalized, start)
    assert match is not None  # the pattern matches the empty string
    return match.end(1)
