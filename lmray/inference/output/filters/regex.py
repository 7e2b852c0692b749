"""A filter for matches of a regular expression."""

from __future__ import annotations

import re
from typing import Annotated

from pydantic import Field, field_validator

from lmray.inference.output.filters.base import Action, FilterStream, TextFilter


class Regex(TextFilter):
    """Redacts or refuses matches of a regular expression in Python's `re` syntax."""

    pattern: str
    """Regular expression to search for. It must not match the empty string."""
    replacement: str | None = None
    """Replacement for each match. If unset, a match ends the completion, and a prompt with a match is refused."""
    max_match_length: Annotated[int, Field(ge=1)] = 100
    """Longest match, in characters. This much streamed text is held back; a longer match may be partly sent."""

    @field_validator("pattern")
    @classmethod
    def _check_pattern(cls, pattern: str) -> str:
        try:
            matches_nothing = re.compile(pattern).match("") is not None
        except re.error as error:
            raise ValueError(f"is not a valid regular expression: {error}") from None
        if matches_nothing:
            raise ValueError("matches the empty string, and therefore every text")
        return pattern

    @property
    def match_action(self) -> Action:
        return "refuse" if self.replacement is None else "redact"

    def open_stream(self) -> FilterStream:
        return _RegexStream(self)


class _RegexStream:
    """Holds back text that may still become a match."""

    def __init__(self, config: Regex):
        self.stopped = False
        self._matches = re.compile(config.pattern).finditer
        self._kind = config.title
        self._replacement = config.replacement
        self._max_length = config.max_match_length
        self._text = ""
        """The held-back text, preceded by recently sent text for lookbehind."""
        self._position = 0

    def push(self, piece: str, *, last: bool) -> tuple[str, list[str]]:
        text = self._text + piece
        position = self._position
        sent = []
        kinds = []
        safe = len(text)
        while match := next((candidate for candidate in self._matches(text, position) if candidate.group()), None):
            is_partial = len(text) - match.start() < self._max_length and not last  # the match may still grow or vanish
            if is_partial:
                safe = match.start()
                break
            sent.append(text[position : match.start()])
            kinds.append(self._kind)
            if self._replacement is None:
                self.stopped = True
                self._text = ""
                self._position = 0
                return "".join(sent), kinds
            sent.append(self._replacement)
            position = match.end()
        if not last:
            safe = min(safe, max(position, len(text) - self._max_length))
        keep_from = max(0, safe - self._max_length)
        self._text = text[keep_from:]
        self._position = safe - keep_from
        return "".join([*sent, text[position:safe]]), kinds
