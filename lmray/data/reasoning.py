"""Reasoning content: the markers that models write around it, and its separation from the final answer."""

from __future__ import annotations

from dataclasses import dataclass

from lmray.data.detokenize import num_unfinished


@dataclass(frozen=True)
class Markers:
    """What opens and closes the reasoning of one family of models."""

    open: str
    close: str
    lead: str = ""
    """What follows `open` before the reasoning begins."""
    trail: str = ""
    """What follows `close` before the answer begins."""

    def finish(self, reasoning: str) -> str:
        """What a model writes between an opened block and its answer."""
        return reasoning + ("\n" if reasoning and self.lead else "") + self.close + self.trail


MARKERS = (
    Markers("<think>", "</think>", "\n", "\n\n"),
    Markers("<|channel>", "<channel|>", "thought\n"),
    Markers("[THINK]", "[/THINK]"),
    Markers("<seed:think>", "</seed:think>"),
)
MARKER_TOKENS = frozenset(token for markers in MARKERS for token in (markers.open, markers.close))


def split_reasoning(text: str, *, opened: Markers | None = None) -> tuple[str, str]:
    """The reasoning in `text` and the final answer after it; the answer is empty where the reasoning never ends.
    `opened`: the block that the prompt left open."""
    for markers in MARKERS:
        before, close, answer = text.rpartition(markers.close)
        if close and not _is_quoted(before, markers):
            return _strip_opening(before, markers).strip(), answer.lstrip()
    markers = opened or next((one for one in MARKERS if text.lstrip().startswith(one.open)), None)
    return ("", text) if markers is None else (_strip_opening(text, markers).strip(), "")


def _is_quoted(before: str, markers: Markers) -> bool:
    """A block that opens in the middle of a line is part of an answer about such blocks."""
    start, is_open, _ = before.partition(markers.open)
    return bool(is_open and start.rpartition("\n")[2].strip())


def _strip_opening(text: str, markers: Markers) -> str:
    rest = text.lstrip()
    return rest.removeprefix(markers.open).removeprefix(markers.lead) if rest.startswith(markers.open) else text


def find_open_block(prompt: str) -> Markers | None:
    """The markers of the block that a rendered prompt ends by opening."""
    end = prompt.rstrip()
    return next((one for one in MARKERS if end.endswith((one.open, (one.open + one.lead).rstrip()))), None)


class ReasoningStream:
    """`split_reasoning` for text that arrives in pieces. What was sent stays sent, so the first close marker counts."""

    def __init__(self, opened: Markers | None = None):
        self._markers, self._held = opened, ""
        self._state = "start" if opened is None else "reasoning"
        self._strips = opened is not None

    def push(self, piece: str, *, last: bool = False) -> tuple[str, str]:
        """What `piece` adds to the reasoning and to the answer; whatever may yet become a marker is held back."""
        self._held += piece
        if self._state == "start":
            self._start(last)
        reasoning = self._take_reasoning(last) if self._state == "reasoning" else ""
        if self._state != "answer":
            return reasoning, ""
        answer, self._held = self._strip_start(self._held), ""
        return reasoning, answer

    def _start(self, last: bool) -> None:
        text = self._held.lstrip()
        if not last and any((one.open + one.lead).startswith(text) for one in MARKERS):
            return
        self._markers = next((one for one in MARKERS if text.startswith(one.open)), None)
        self._state, self._strips = "reasoning" if self._markers else "answer", self._markers is not None
        self._held = _strip_opening(self._held, self._markers) if self._markers else self._held

    def _take_reasoning(self, last: bool) -> str:
        assert self._markers is not None
        text, close, rest = self._strip_start(self._held).partition(self._markers.close)
        if close:
            self._state, self._held, self._strips = "answer", rest, True
            return text.rstrip()
        sent = text[: len(text) - (0 if last else num_unfinished(text, [self._markers.close]))].rstrip()
        self._held = text[len(sent) :]
        return sent

    def _strip_start(self, text: str) -> str:
        text = text.lstrip() if self._strips else text
        self._strips = self._strips and not text
        return text
