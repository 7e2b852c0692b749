"""Finds the tools that never succeed. Their errors go back to the model, so nothing else would show them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from lmray.errors import ConfigError
from lmray.inference.episodes.episode import Episode

MAX_FAILED_ALIKE = 16
"""A tool is broken if it has raised the same error in this many episodes, and has never succeeded."""
MAX_FAILED = 128
"""The same for errors that differ. They may come from the arguments of a model that has yet to learn the tool."""


class ToolMonitor:
    """Follows each tool until its first success."""

    def __init__(self) -> None:
        self._succeeded = set[str]()
        self._errors = defaultdict[str, list[str]](list)

    def add(self, episodes: Sequence[Episode]) -> list[str]:
        """Counts the calls of `episodes`. Returns a warning for each tool whose first calls these were, if all of them
        failed."""
        known = set(self._errors)
        for episode in episodes:
            for name, error in episode.tool_outcomes.items():
                if error is None:
                    self._succeeded.add(name)
                    self._errors.pop(name, None)
                elif name not in self._succeeded:
                    self._errors[name].append(error)
        return [f"the tool `{name}` {self._describe(name)}" for name in self._errors if name not in known]

    def check(self) -> None:
        """Raises ConfigError if a tool has failed too often to be of use."""
        for name, errors in self._errors.items():
            limit = MAX_FAILED_ALIKE if len(set(errors)) == 1 else MAX_FAILED
            if len(errors) >= limit:
                hint = (
                    "mend the tool; if the model is to learn from this error, return it as text instead of raising it"
                )
                raise ConfigError(f"tool `{name}`", self._describe(name), hint=hint)

    def _describe(self, name: str) -> str:
        errors = self._errors[name]
        return f"has failed in every episode that called it ({len(errors)}); its first error: {errors[0]}"
