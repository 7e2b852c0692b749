"""The parts of Flower's objects that lmray uses. They are protocols because `flwr` is not installed by default."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Protocol


class Metadata(Protocol):
    run_id: int
    group_id: str
    message_type: str
    dst_node_id: int


class Error(Protocol):
    code: int
    reason: str | None


class Message(Protocol):
    """A request or a reply. A message has either content or an error, and reading the missing part raises."""

    metadata: Metadata
    content: Any
    error: Error

    def has_content(self) -> bool: ...

    def has_error(self) -> bool: ...


class Context(Protocol):
    run_config: Mapping[str, Any]


class Node(Protocol):
    node_id: int
    name: str
    """The name under which the coordinator has registered the node's key; empty without one."""


class Grid(Protocol):
    """The server's connection to the nodes."""

    def get_node_ids(self) -> Iterable[int]: ...

    def get_nodes(self) -> Iterable[Node]: ...

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]: ...

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]: ...
