"""Incremental detokenization: emits only complete characters and truncates at stop strings."""

from __future__ import annotations

from collections.abc import Callable, Sequence

REPLACEMENT = "\ufffd"
"""The decoder's output for invalid or incomplete UTF-8."""
_MAX_HELD = 3
"""Maximum bytes of an incomplete character; a UTF-8 character has at most four."""
_MAX_WINDOW = 64
"""Maximum tokens decoded at once."""
_CONTEXT_TOKENS = 16
"""Tokens retained as context when the window slides."""


class Detokenizer:
    """Streams the text of one completion. The deltas add up to `decode` of all tokens."""

    def __init__(self, decode: Callable[[list[int]], str]):
        self._decode = decode
        self._window: list[int] = []
        self._num_sent = 0
        self._text = ""

    def push(self, token_id: int) -> str:
        """The text that `token_id` adds, holding back an incomplete character."""
        self._window.append(token_id)
        self._text = self._decode(self._window)
        num_held = _count_incomplete(self._text)
        delta = self._emit(len(self._text) - num_held)
        if len(self._window) > _MAX_WINDOW:
            self._slide_window(num_held)
        return delta

    def _slide_window(self, num_held: int) -> None:
        """Drops the oldest tokens, if the end of the text decodes the same without them."""
        text = self._decode(self._window[-_CONTEXT_TOKENS:])
        if _count_incomplete(text) == num_held:
            num_unsent = len(self._text) - self._num_sent
            self._window = self._window[-_CONTEXT_TOKENS:]
            self._text = text
            self._num_sent = len(text) - num_unsent

    def finish(self) -> str:
        """Flushes the text that was held back."""
        return self._emit(len(self._text))

    def _emit(self, end: int) -> str:
        delta = self._text[self._num_sent : end]
        self._num_sent = max(self._num_sent, end)
        return delta


def _count_incomplete(text: str) -> int:
    """Number of trailing characters that later tokens may still change."""
    return min(len(text) - len(text.rstrip(REPLACEMENT)), _MAX_HELD)


class StopStrings:
    """Cuts streamed text before the first stop string to complete (the longest on a tie), however it is chunked."""

    def __init__(self, stops: Sequence[str]):
        self._stops = tuple(stops)
        self._held = ""
        self.stopped = False

    def push(self, delta: str) -> str:
        """The text that is safe to emit; a possible prefix of a stop string is held back."""
        if self.stopped:
            return ""
        text = self._held + delta
        matches = [(start + len(stop), start) for stop in self._stops if (start := text.find(stop)) >= 0]
        if matches:
            self.stopped = True
            self._held = ""
            _, start = min(matches)
            return text[:start]
        num_held = count_partial_match(text, self._stops)
        self._held = text[len(text) - num_held :]
        return text[: len(text) - num_held]

    def finish(self) -> str:
        """Flushes the text that was held back."""
        held = self._held
        self._held = ""
        return held


class CompletionText:
    """The streamed text of one completion, and its finish reason."""

    def __init__(self, decode: Callable[[list[int]], str], stops: Sequence[str] = ()):
        self._text = Detokenizer(decode)
        self._stops = StopStrings(stops)
        self.num_chars = 0
        """Characters decoded so far, including those held back."""

    def push(self, token_id: int | None, finish_reason: str | None) -> tuple[str, str | None]:
        """The new text, and the finish reason if the completion ends: `finish_reason`, or `stop` for a stop string.
        Must not be called again after it returns a reason."""
        text = ""
        if token_id is not None:
            delta = self._text.push(token_id)
            self.num_chars += len(delta)
            text = self._stops.push(delta)
        if finish_reason is not None:
            text += self._stops.push(self._text.finish())
        if self._stops.stopped:
            return text, "stop"
        return (text, None) if finish_reason is None else (text + self._stops.finish(), finish_reason)


def count_partial_match(text: str, targets: Sequence[str]) -> int:
    """Length of the longest suffix of `text` that is a proper prefix of one of `targets`."""
    longest = max((len(target) - 1 for target in targets), default=0)
    for length in range(min(longest, len(text)), 0, -1):
        if any(target.startswith(text[-length:]) for target in targets):
            return length
    return 0
