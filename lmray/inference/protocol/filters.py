"""Content filters on prompts and completions. They always see text, even if the request sent token ids."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from lmray.inference.output.filters.base import FilterMatch, TextFilter
from lmray.inference.protocol.json_text import map_json_values


def select_prompt_filters(filters: Sequence[TextFilter]) -> tuple[TextFilter, ...]:
    return tuple(text_filter for text_filter in filters if text_filter.on != "answers")


def select_completion_filters(filters: Sequence[TextFilter]) -> tuple[TextFilter, ...]:
    return tuple(text_filter for text_filter in filters if text_filter.on != "prompts")


class FilterChain:
    """One text streaming through a chain of filters."""

    def __init__(self, filters: Sequence[TextFilter]):
        self._filters = tuple(filters)
        self._streams = [text_filter.open_stream() for text_filter in filters]
        self.stopped = False
        """Whether a filter ended the text."""

    def push(self, piece: str, *, last: bool) -> tuple[str, tuple[FilterMatch, ...]]:
        """Return the text that can be sent so far, and the filter matches."""
        hits: list[FilterMatch] = []
        for text_filter, stream in zip(self._filters, self._streams, strict=True):
            piece, kinds = stream.push(piece, last=last)
            hits += [FilterMatch(text_filter.title, kind, text_filter.match_action) for kind in kinds]
            if stream.stopped:
                self.stopped = last = True  # text before the match still goes through later filters
        return piece, tuple(hits)


def filter_tool_call(
    call: dict[str, Any], filters: Sequence[TextFilter]
) -> tuple[dict[str, Any] | None, tuple[FilterMatch, ...]]:
    """Filter each unescaped string and number in a tool call's arguments. The call is None if a filter stops one."""
    hits: list[FilterMatch] = []
    stopped = False

    def change(text: str) -> str:
        nonlocal stopped
        stream = FilterChain(filters)
        passed, matches = stream.push(text, last=True)
        hits.extend(matches)
        stopped = stopped or stream.stopped
        return passed

    function = call["function"]
    arguments = map_json_values(json.loads(function["arguments"]), change)
    if not hits:
        return call, ()
    passed = {**call, "function": {**function, "arguments": json.dumps(arguments, ensure_ascii=False)}}
    return (None if stopped else passed), tuple(hits)
