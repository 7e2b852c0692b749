"""Base class of text filters. A filter's output depends only on the text, never on how the stream is chunked."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from typing import ClassVar, Literal, Protocol

from lmray.config import ComponentConfig, Name
from lmray.errors import ConfigError

Action = Literal["redact", "refuse"]


@dataclass(frozen=True)
class FilterMatch:
    """One match, without the matched text."""

    label: str
    """The filter's label."""
    kind: str
    """The category of the match, from a small set per filter."""
    action: Action


class FilterStream(Protocol):
    """The state of one filter for one streamed text."""

    stopped: bool
    """True once the filter has ended the text; nothing more may be pushed."""

    def push(self, piece: str, *, last: bool) -> tuple[str, Sequence[str]]:
        """Filters the next piece of the text.

        Args:
            piece: The text that has arrived since the previous call.
            last: Whether the text ends with this piece.

        Returns:
            The text that is now safe to emit, and the kind of each new match.
        """
        ...


class TextFilter(ComponentConfig):
    """Base class of content filters, which redact or refuse text in prompts and completions."""

    package: ClassVar[str] = ""
    """The optional package that the filter needs, if any."""

    label: Name | None = None
    """Name of the filter in responses, logs and metrics. Default: the filter's `name`."""
    on: Literal["prompts", "answers", "both"] = "both"
    """The text that is filtered: prompts, completions (`answers`), or both."""

    @property
    def title(self) -> str:
        """The name under which responses, logs and metrics show the filter."""
        return self.label or self.name

    @property
    @abstractmethod
    def match_action(self) -> Action:
        """The action on a match: `redact` replaces it; `refuse` ends a completion or rejects a request."""
        raise NotImplementedError

    @abstractmethod
    def open_stream(self) -> FilterStream:
        """Starts filtering a new text."""
        raise NotImplementedError

    def check(self) -> None:
        """Raises ConfigError if the required package is not installed."""
        if self.package and find_spec(self.package) is None:
            hint = f'pip install "lmray[{self.name}]", here and where the endpoint runs'
            raise ConfigError("filters", f"`{self.name}` needs the package `{self.package}`", hint=hint)
