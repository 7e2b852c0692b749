"""Separates reasoning from the answer while a model writes them."""

from __future__ import annotations

from lmray.data.reasoning import MARKERS, ReasoningMarkers, count_partial_match, strip_opening


class ReasoningStream:
    """Streaming `split_reasoning`. Emitted text cannot be retracted, so the first close marker counts."""

    def __init__(self, opened: ReasoningMarkers | None = None):
        self._markers = opened
        self._held = ""
        self._state = "start" if opened is None else "reasoning"
        self._strips = opened is not None

    def push(self, delta: str, *, last: bool = False) -> tuple[str, str]:
        """The new reasoning and the new answer text. A possible prefix of a marker is held back."""
        self._held += delta
        if self._state == "start":
            self._start(last)
        reasoning = self._take_reasoning(last) if self._state == "reasoning" else ""
        if self._state != "answer":
            return reasoning, ""
        answer = self._strip_start(self._held)
        self._held = ""
        return reasoning, answer

    def _start(self, last: bool) -> None:
        text = self._held.lstrip()
        if not last and any((pair.open + pair.lead).startswith(text) for pair in MARKERS):
            return
        self._markers = next((pair for pair in MARKERS if text.startswith(pair.open)), None)
        self._state = "reasoning" if self._markers else "answer"
        self._strips = self._markers is not None
        self._held = strip_opening(self._held, self._markers) if self._markers else self._held

    def _take_reasoning(self, last: bool) -> str:
        assert self._markers is not None
        text, close, rest = self._strip_start(self._held).partition(self._markers.close)
        if close:
            self._state = "answer"
            self._held = rest
            self._strips = True
            return text.rstrip()
        sent = text[: len(text) - (0 if last else count_partial_match(text, [self._markers.close]))].rstrip()
        self._held = text[len(sent) :]
        return sent

    def _strip_start(self, text: str) -> str:
        text = text.lstrip() if self._strips else text
        self._strips = self._strips and not text
        return text
