"""The traces that the running task works for. They follow a request from its admission to the fleet, past its route."""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from lmray.serve.tracing.spans import RequestTrace

CURRENT_TRACES: ContextVar[tuple[RequestTrace, ...]] = ContextVar("traces", default=())
"""Empty without tracing, and several in the task of joined embedding requests."""
