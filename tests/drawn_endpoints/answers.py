"""An answer in one form for all routes, for the report and for the oracle."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, field

from tests.drawn_endpoints.tickets import FUNCTION, Json


@dataclass
class Answer:
    content: str = ""
    reasoning: str = ""
    calls: list[Json] = field(default_factory=list)
    """The arguments of each tool call."""
    is_cut: bool = False
    logprobs: list[float] = field(default_factory=list)
    """Of each token, or in a decision of each label."""

    @property
    def parts(self) -> tuple[str, str, list[Json]]:
        """What an app reads. The white space around a block of reasoning or a call belongs to neither side."""
        if self.calls:
            return "".join(self.content.split()), self.reasoning.strip(), self.calls
        return self.content.strip(), self.reasoning.strip(), self.calls


def parse_chat_answer(text: str, *, has_tools: bool) -> Answer:
    """Splits a model's text into reasoning, tool calls and the rest. A malformed call stays text."""
    answer = Answer(text)
    if text.lstrip().startswith("<think>"):
        opened = text.lstrip().removeprefix("<think>")
        answer.reasoning, _, answer.content = opened.partition("</think>")
    if not has_tools:
        return answer

    for block in re.finditer(r"<tool_call>(.*?)</tool_call>", answer.content, re.DOTALL):
        try:
            call = json.loads(block[1])
        except ValueError:
            continue
        if isinstance(call, dict) and call.get("name") == FUNCTION and isinstance(call.get("arguments"), dict):
            answer.calls.append(call["arguments"])
            answer.content = answer.content.replace(block[0], "", 1)
    return answer
