"""Tool calls in gpt-oss's Harmony format: a message to `functions.NAME` whose body is the JSON arguments.

`lmray.data.reasoning.ChannelStream` separates the channels and passes such a message on in the Hermes format.
"""

from __future__ import annotations

from lmray.data.reasoning import CHANNEL, MESSAGE, has_channels
from lmray.inference.protocol.tools import ToolCallFormat, quote_literal
from lmray.inference.protocol.tools_tagged import HermesParser


class HarmonyToolFormat(ToolCallFormat):
    """The model's turn ends with its first call, so there are never several."""

    parser = HermesParser

    def matches_template(self, template: str) -> bool:
        return has_channels(template)

    def make_start_rules(self, *, required: bool, several: bool) -> list[str]:
        return self._make_rules(None if required else "TEXT?")

    def make_content_rules(self, *, several: bool) -> list[str]:
        return self._make_rules("content")

    def _make_rules(self, answer: str | None) -> list[str]:
        """`answer`: the expression for a final answer in place of a call; None if there may be none."""
        channel, message, end, start = map(self._quote_marker, (CHANNEL, MESSAGE, "<|end|>", "<|start|>"))
        return [
            f"start: analysis? {channel} " + ("call" if answer is None else f'(call | "final" {message} {answer})'),
            f'analysis: {channel} "analysis" {message} TEXT? {end} {start} "assistant"',
            r"TEXT: /(.|\n)+/",
        ]

    def allows_reasoning(self, *, required: bool) -> bool:
        return True

    def make_call_rule(self, name: str, arguments: str) -> str:
        header = quote_literal(f"commentary to=functions.{name} ")
        constrain = self._quote_marker("<|constrain|>")
        return f'{header} {constrain}? "json" {self._quote_marker(MESSAGE)} {arguments}'
