"""The record of an episode: its transcript, the token rows that train on it, and how it ended."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any, Literal

from lmray.errors import RemoteError

StopReason = Literal["answer", "length", "iterations", "rejected", "timeout", "error"]
"""`answer`: a turn without calls. The policy's failures, which are scored: `length`, `iterations`, and `rejected`, for
calls that the chat template cannot render. The environment's, which are not: `timeout` and `error`."""
MAX_BROKEN_FRACTION = 0.2


@dataclass
class Row:
    """One token sequence of an episode."""

    ids: list[int]
    spans: list[tuple[int, int]]
    """The start and end of each turn's sampled tokens. All others are context."""


@dataclass
class Episode:
    """Filled in turn by turn."""

    observation: str = ""
    """What the environment's `reset` appended to the prompt."""
    messages: list[dict[str, Any]] = field(default_factory=list)
    """The transcript after the prompt, in the format of chat templates."""
    rows: list[Row] = field(default_factory=list)
    logprobs: list[float] = field(default_factory=list)
    """The engine's log-probability of each sampled token, if it was asked for them."""
    stop_reason: StopReason = "answer"
    failure: str = ""
    """What went wrong, for `rejected`, `timeout` and `error`."""
    num_tool_errors: int = 0
    tool_outcomes: dict[str, str | None] = field(default_factory=dict)
    """For each tool that ran: None if a call of it succeeded, and otherwise its first error."""
    reward: float | None = None
    """What the environment's `get_reward` returned."""
    scores: list[float | None] = field(default_factory=list)
    """The results of the scorers that read the environment."""

    def add_turn(self, prompt_ids: Sequence[int], sampled_ids: Sequence[int]) -> None:
        """Extends the last row if the prompt starts with all of it. Otherwise the chat template has rewritten the
        history, or the sampled tokens are not how their text is tokenized, and the turn forks into a new row."""
        ids = [*prompt_ids, *sampled_ids]
        span = (len(prompt_ids), len(ids))
        last = self.rows[-1] if self.rows else None
        if last is not None and list(prompt_ids[: len(last.ids)]) == last.ids:
            last.ids = ids
            last.spans.append(span)
        else:
            self.rows.append(Row(ids, [span]))

    @property
    def sampled_ids(self) -> list[int]:
        return [token_id for row in self.rows for start, end in row.spans for token_id in row.ids[start:end]]

    @property
    def num_turns(self) -> int:
        return sum(len(row.spans) for row in self.rows)

    @property
    def is_broken(self) -> bool:
        """Whether the environment failed, so that the episode says nothing about the policy."""
        return self.stop_reason in ("timeout", "error")

    def to_json(self) -> dict[str, Any]:
        # Not `asdict`, which copies every token id by a call of its own.
        values = {item.name: getattr(self, item.name) for item in fields(self)}
        return values | {"rows": [[row.ids, row.spans] for row in self.rows]}

    @classmethod
    def from_json(cls, values: dict[str, Any]) -> Episode:
        rows = [Row(ids, [(start, end) for start, end in spans]) for ids, spans in values["rows"]]
        return replace(cls(**values), rows=rows)

    def format_transcript(self) -> str:
        """The turns as text for people, one per line, and why the episode ended unless the model answered."""
        lines = [f"environment: {self.observation.strip()}"] if self.observation else []
        for message in self.messages:
            if reasoning := message.get("reasoning_content"):
                lines.append(f"reasoning: {reasoning}")
            calls = [call["function"] for call in message.get("tool_calls", ())]
            if message["content"] or not calls:
                lines.append(f"{message['role']}: {message['content']}")
            lines += [f"call: {call['name']}({json.dumps(call['arguments'], ensure_ascii=False)})" for call in calls]

        if self.stop_reason != "answer":
            lines.append(f"stopped: {self.stop_reason}" + (f": {self.failure}" if self.failure else ""))
        return "\n".join(lines).encode("utf-8", "replace").decode()  # JSON arguments may hold a lone surrogate


def check_broken(episodes: Sequence[Episode], label: str) -> str:
    """Raises RemoteError if the environment broke in too many of `episodes`. Returns a warning if it did in a few."""
    broken = [episode for episode in episodes if episode.is_broken]
    if not broken:
        return ""

    found = f"{len(broken)} of {len(episodes)} episodes of {label} broke; the first: {broken[0].failure}"
    if len(broken) == len(episodes) or len(broken) > max(1, MAX_BROKEN_FRACTION * len(episodes)):
        hint = "mend the environment, or raise `tool_timeout_s` or `episode_timeout_s`; the same command resumes"
        raise RemoteError("environment", found, allowed=f"{MAX_BROKEN_FRACTION:.0%}", hint=hint)
    return f"{found}. They are left out"
