"""Reasoning content: the markers that models write around it, and its separation from the final answer."""

from __future__ import annotations

import json
import re
from collections.abc import Container, Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class ReasoningMarkers:
    """The tokens around reasoning content in one model family."""

    open: str
    close: str
    lead: str = ""
    """Text between `open` and the reasoning."""
    trail: str = ""
    """Text between `close` and the final answer."""

    def finish(self, reasoning: str) -> str:
        """The text between an opened block and the final answer."""
        return reasoning + ("\n" if reasoning and self.lead else "") + self.close + self.trail


MARKERS = (
    ReasoningMarkers("<think>", "</think>", "\n", "\n\n"),
    ReasoningMarkers("<|channel>", "<channel|>", "thought\n"),
    ReasoningMarkers("[THINK]", "[/THINK]"),
    ReasoningMarkers("<seed:think>", "</seed:think>"),
)
MARKER_TOKENS = frozenset(token for markers in MARKERS for token in (markers.open, markers.close))
CHANNEL = "<|channel|>"
MESSAGE = "<|message|>"
FINAL_HEADER = f"{CHANNEL}final{MESSAGE}"
_MESSAGE_ENDS = ("<|end|>", "<|call|>", "<|return|>", "<|start|>")
CHANNEL_TOKENS = frozenset((CHANNEL, MESSAGE, "<|constrain|>", *_MESSAGE_ENDS))
"""The special tokens of gpt-oss's Harmony format, in which a response is a series of messages on channels."""
_MESSAGE_END = re.compile("|".join(map(re.escape, _MESSAGE_ENDS)))
_HEADER_STARTS = (CHANNEL, "to=functions.")
_RECIPIENT = re.compile(r"to=functions\.([^\s<]+)")


def has_channels(source: Container[str]) -> bool:
    """Whether a chat template, or a set of special tokens, is that of the Harmony format."""
    return CHANNEL in source and MESSAGE in source


def find_output_markers(special_tokens: Container[str]) -> frozenset[str]:
    """The tokens that must stay in the decoded output of a tokenizer, so that `split_reasoning` can split it."""
    return MARKER_TOKENS | CHANNEL_TOKENS if has_channels(special_tokens) else MARKER_TOKENS


def split_reasoning(text: str, *, opened: ReasoningMarkers | None = None) -> tuple[str, str]:
    """Splits `text` into reasoning and final answer; the answer is empty if the reasoning never ends. `opened` is the
    block that the prompt left open."""
    if text.lstrip().startswith(_HEADER_STARTS) and CHANNEL in text:
        return ChannelStream().push(text, last=True)
    for markers in MARKERS:
        before, close, answer = text.rpartition(markers.close)
        if close and not _is_quoted(before, markers):
            return strip_opening(before, markers).strip(), answer.lstrip()
    markers = opened or next((pair for pair in MARKERS if text.lstrip().startswith(pair.open)), None)
    return ("", text) if markers is None else (strip_opening(text, markers).strip(), "")


def _is_quoted(before: str, markers: ReasoningMarkers) -> bool:
    """A block that opens in the middle of a line is quoted text, not reasoning."""
    start, is_open, _ = before.partition(markers.open)
    return bool(is_open and start.rpartition("\n")[2].strip())


def strip_opening(text: str, markers: ReasoningMarkers) -> str:
    rest = text.lstrip()
    return rest.removeprefix(markers.open).removeprefix(markers.lead) if rest.startswith(markers.open) else text


def find_open_block(prompt: str) -> ReasoningMarkers | None:
    """The markers of the block that is open at the end of a rendered prompt."""
    end = prompt.rstrip()
    return next((pair for pair in MARKERS if end.endswith((pair.open, (pair.open + pair.lead).rstrip()))), None)


def count_partial_match(text: str, targets: Sequence[str]) -> int:
    """Length of the longest suffix of `text` that is a proper prefix of one of `targets`."""
    longest = 0
    for target in targets:
        # Only where the target's first character stands can a prefix begin, and most texts have none.
        start = text.find(target[:1], max(0, len(text) - len(target) + 1))
        while start >= 0 and not target.startswith(text[start:]):
            start = text.find(target[:1], start + 1)
        if start >= 0:
            longest = max(longest, len(text) - start)
    return longest


class ChannelStream:
    """Streaming split of a Harmony response. The `analysis` channel is reasoning and the others are the answer, in
    which a message to `functions.NAME` becomes a tool call in the Hermes format."""

    def __init__(self) -> None:
        self._held = ""
        self._state = "start"
        self._function = ""
        self._parts = {"reasoning": "", "answer": ""}
        self._separators = {"reasoning": "", "answer": ""}
        """Text before the next piece of each part: a blank line between two messages."""

    def push(self, delta: str, *, last: bool = False) -> tuple[str, str]:
        """The new reasoning and the new answer text. Headers are dropped, and a call is held back until it ends."""
        self._held += delta
        if self._state == "start":
            text = self._held.lstrip()
            if text.startswith(_HEADER_STARTS):
                self._state = "header"
            elif last or not any(start.startswith(text) for start in _HEADER_STARTS):
                self._state = "answer"
        while self._state != "start" and (self._read_header() if self._state == "header" else self._read_body(last)):
            pass
        parts = self._parts
        self._parts = dict.fromkeys(self._parts, "")
        return parts["reasoning"], parts["answer"]

    def _read_header(self) -> bool:
        """Returns whether the header is complete."""
        header, is_complete, rest = self._held.partition(MESSAGE)
        if is_complete:
            recipient = _RECIPIENT.search(header)
            self._held = rest
            self._function = recipient[1] if recipient else ""
            if recipient:
                self._state = "call"
            elif f"{CHANNEL}analysis" in header:
                self._state = "reasoning"
            else:
                self._state = "answer"
        return bool(is_complete)

    def _read_body(self, last: bool) -> bool:
        """Returns whether the message is complete."""
        text = self._held
        end = _MESSAGE_END.search(self._held)
        if end is None and not last:
            if self._state != "call":
                num_sent = len(text) - count_partial_match(text, _MESSAGE_ENDS)
                self._held = text[num_sent:]
                self._emit(self._state, text[:num_sent])
            return False
        body, self._held = (text[: end.start()], text[end.end() :]) if end else (text, "")
        if self._state == "call":
            name = json.dumps(self._function, ensure_ascii=False)
            self._parts["answer"] += f'<tool_call>{{"name": {name}, "arguments": {body}}}</tool_call>'
        else:
            self._emit(self._state, body)
            self._separators[self._state] = "\n\n"
        self._state = "header"
        return True

    def _emit(self, part: str, text: str) -> None:
        if text:
            self._parts[part] += self._separators[part] + text
            self._separators[part] = ""
