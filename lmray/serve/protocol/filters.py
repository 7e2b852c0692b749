"""Content filters on prompts and completions. They always see text, even if the request sent token ids."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from lmray.data.filters.base import Found, TextFilter
from lmray.serve.protocol.json_text import changed_values


def of_prompts(filters: Sequence[TextFilter]) -> tuple[TextFilter, ...]:
    return tuple(text_filter for text_filter in filters if text_filter.on != "answers")


def of_answers(filters: Sequence[TextFilter]) -> tuple[TextFilter, ...]:
    return tuple(text_filter for text_filter in filters if text_filter.on != "prompts")


class FilteredText:
    """One text streaming through a chain of filters."""

    def __init__(self, filters: Sequence[TextFilter]):
        self._filters = tuple(filters)
        self._streams = [text_filter.open() for text_filter in filters]
        self.stopped = False
        """Whether a filter ended the text."""

    def push(self, piece: str, *, last: bool) -> tuple[str, tuple[Found, ...]]:
        """Return the text that can be sent so far, and the filter matches."""
        hits: list[Found] = []
        for text_filter, stream in zip(self._filters, self._streams, strict=True):
            piece, kinds = stream.push(piece, last=last)
            hits += [Found(text_filter.title, kind, text_filter.takes) for kind in kinds]
            if stream.stopped:
                self.stopped = last = True  # text before the match still goes through later filters
        return piece, tuple(hits)


def filtered_call(
    call: dict[str, Any], filters: Sequence[TextFilter]
) -> tuple[dict[str, Any] | None, tuple[Found, ...]]:
    """Filter each unescaped string and number in a tool call's arguments. The call is None if a filter stops one."""
    hits: list[Found] = []
    stopped = False

    def change(text: str) -> str:
        nonlocal stopped
        stream = FilteredText(filters)
        passed, matches = stream.push(text, last=True)
        hits.extend(matches)
        stopped = stopped or stream.stopped
        return passed

    function = call["function"]
    arguments = changed_values(json.loads(function["arguments"]), change)
    if not hits:
        return call, ()
    passed = {**call, "function": {**function, "arguments": json.dumps(arguments, ensure_ascii=False)}}
    return (None if stopped else passed), tuple(hits)
