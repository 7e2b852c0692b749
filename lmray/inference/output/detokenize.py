"""Incremental detokenization: emits only complete characters and truncates at stop strings."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from lmray.data.reasoning import count_partial_match

REPLACEMENT = "\ufffd"
"""The decoder's output for invalid or incomplete UTF-8."""
_MAX_HELD = 3
"""Maximum bytes of an incomplete character; a UTF-8 character has at most four."""
_SHORT_WINDOW = 8
"""Tokens in the window beyond which it slides at the next complete character."""
_MAX_WINDOW = 64
"""Tokens in the window beyond which it slides in any case, as in a run of invalid bytes."""
_CONTEXT_TOKENS = 16
"""Tokens retained as context then."""


class Detokenizer:
    """Streams the text of one completion. The deltas add up to `decode` of all tokens.

    A token's text depends on those before it: SentencePiece drops a leading space, and a character may span tokens. So
    new tokens are decoded in a window after a few old ones.
    """

    def __init__(self, decode: Callable[[list[int]], str]):
        self._decode = decode
        self._window: list[int] = []
        self._text = ""
        """The window's text."""
        self._sent = ""
        """The start of the window's text that was returned already."""
        self._num_pending = 0
        """Tokens since the text last ended with a complete character."""

    def push(self, token_id: int) -> str:
        """The text that `token_id` adds, holding back an incomplete character."""
        self._window.append(token_id)
        self._text = self._decode(self._window)
        if not self._text.endswith(REPLACEMENT):
            return self._emit_all()

        self._num_pending += 1
        if self._hides_sent_text():
            if self._num_pending <= _MAX_HELD:
                return ""
            self._keep_only_pending()

        num_held = _count_incomplete(self._text)
        delta = self._emit(len(self._text) - num_held)
        if len(self._window) > _MAX_WINDOW:
            self._slide_window(num_held)
        return delta

    def push_all(self, token_ids: Sequence[int]) -> str:
        """The text of `push` for each of `token_ids`, from one call of `decode` if all characters are complete."""
        if len(token_ids) > 1:
            window = [*self._window, *token_ids]
            text = self._decode(window)
            if REPLACEMENT not in text:
                self._window = window
                self._text = text
                return self._emit_all()
        return "".join(map(self.push, token_ids))

    def finish(self) -> str:
        """Flushes the text that was held back."""
        if self._hides_sent_text():
            self._keep_only_pending()
        return self._emit(len(self._text))

    def _hides_sent_text(self) -> bool:
        """SentencePiece's byte fallback replaces a whole run of bytes while its last character is incomplete."""
        return self._num_pending > 0 and not self._text.startswith(self._sent)

    def _keep_only_pending(self) -> None:
        self._window = self._window[-self._num_pending :]
        self._text = self._decode(self._window)
        self._sent = ""

    def _emit_all(self) -> str:
        """Returns the rest of a text that ends with a complete character."""
        delta = self._emit(len(self._text))
        self._num_pending = 0
        if len(self._window) > _SHORT_WINDOW:
            self._slide_to_last_character()
        if len(self._window) > _MAX_WINDOW:
            self._slide_window(0)
        return delta

    def _slide_to_last_character(self) -> None:
        """Keeps the fewest tokens that give the text's last character, if a few do."""
        for size in range(1, _MAX_HELD + 2):
            text = self._decode(self._window[-size:])
            complete = text.lstrip(REPLACEMENT)
            if complete and self._text.endswith(complete):
                self._window = self._window[-size:]
                self._text = text
                self._sent = text
                return

    def _slide_window(self, num_held: int) -> None:
        """Drops the oldest tokens, if the end of the text decodes the same without them."""
        text = self._decode(self._window[-_CONTEXT_TOKENS:])
        if _count_incomplete(text) == num_held:
            num_unsent = len(self._text) - len(self._sent)
            self._window = self._window[-_CONTEXT_TOKENS:]
            self._text = text
            self._sent = text[: len(text) - num_unsent]

    def _emit(self, end: int) -> str:
        delta = self._text[len(self._sent) : end]
        self._sent += delta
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
        if not self._stops:
            return delta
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
        return self.push_all(() if token_id is None else (token_id,), finish_reason)

    def push_all(self, token_ids: Sequence[int], finish_reason: str | None) -> tuple[str, str | None]:
        """`push` for any number of tokens."""
        delta = self._text.push_all(token_ids)
        self.num_chars += len(delta)
        text = self._stops.push(delta)
        if finish_reason is not None:
            text += self._stops.push(self._text.finish())
        if self._stops.stopped:
            return text, "stop"
        return (text, None) if finish_reason is None else (text + self._stops.finish(), finish_reason)
