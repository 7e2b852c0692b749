"""Per-request state, and the slot core's assignment of requests to batch rows; bookkeeping only.

Rows are dense: row i is `running[i]`. When a request finishes, the last row moves into its place, so the batch has no
holes and at most one cache row is copied. Requests are admitted first come, first served.
"""

from __future__ import annotations

import time
from collections import deque
from dataclasses import dataclass, field

from lmray.inference.engines._native.sampling import TokenSampler
from lmray.inference.engines.base import FinishReason, Request, TokenEvent, TokenLogprob


@dataclass(eq=False)
class RequestState:
    """A running request. The KV cache holds `num_computed_tokens` tokens; `last_token` is sampled but not computed."""

    request: Request
    max_length: int
    num_computed_tokens: int = 0
    num_generated: int = 0
    last_token: int = -1
    position_offset: int = 0
    """A generated token's position minus its index: negative with M-RoPE, where image tokens share positions."""
    num_cached_tokens: int | None = None
    """The prompt's tokens that the prefix cache had at the first admission. None: it was not asked."""
    sampler: TokenSampler = field(init=False)
    _started_s: float | None = field(default=None, init=False)

    def __post_init__(self) -> None:
        self.sampler = TokenSampler(self.request)

    @property
    def wants_prompt_logprobs(self) -> bool:
        """Whether prompt log-probabilities are still due, which needs the logits of every prompt token."""
        return self.request.sampling.prompt_logprobs is not None and self.num_generated == 0

    def start_prefill_timer(self) -> None:
        """Start the prefill timer; only the first call counts."""
        self._started_s = self._started_s or time.perf_counter()

    def prefill_s(self) -> float:
        assert self._started_s is not None
        return time.perf_counter() - self._started_s

    def append_token(
        self, token_id: int, stop_token_ids: frozenset[int], logprob: TokenLogprob | None = None
    ) -> TokenEvent:
        """Record a sampled token and return its event."""
        if token_id in stop_token_ids:
            return TokenEvent(self.request.id, None, "stop", logprob)
        self.last_token = token_id
        self.num_generated += 1
        return TokenEvent(self.request.id, token_id, self._finish_reason(), logprob)

    def _finish_reason(self) -> FinishReason | None:
        full = self.num_computed_tokens + 1 >= self.max_length
        return "length" if full or self.num_generated >= self.request.sampling.max_tokens else None


@dataclass(frozen=True)
class RowMove:
    """Row `source` becomes row `target`."""

    source: int
    target: int


class SlotScheduler:
    """Keeps up to `max_num_seqs` running requests of at most `max_length` tokens each, and a waiting queue."""

    def __init__(self, max_num_seqs: int, max_length: int):
        self.max_num_seqs = max_num_seqs
        self.max_length = max_length
        self.running: list[RequestState] = []
        self.waiting: deque[Request] = deque()

    @property
    def has_unfinished_requests(self) -> bool:
        return bool(self.running or self.waiting)

    def adapters_in_use(self) -> set[str | None]:
        return {row.request.adapter for row in self.running} | {request.adapter for request in self.waiting}

    def add(self, request: Request) -> None:
        self.waiting.append(request)

    def admit(self) -> RequestState | None:
        """Admit the first waiting request as the last row; None if none is waiting or no row is free."""
        if not self.waiting or len(self.running) >= self.max_num_seqs:
            return None
        request = self.waiting.popleft()
        self.running.append(RequestState(request, self.max_length))
        self.running[-1].start_prefill_timer()
        return self.running[-1]

    def release(self, index: int) -> RowMove | None:
        """Free row `index`; return the move that fills the hole, if any."""
        last = self.running.pop()
        if index == len(self.running):
            return None
        self.running[index] = last
        return RowMove(source=len(self.running), target=index)

    def find(self, request_id: str) -> int | None:
        """The row index of a running request."""
        return next((index for index, row in enumerate(self.running) if row.request.id == request_id), None)

    def drop_waiting(self, request_id: str) -> bool:
        """Remove a request from the waiting queue; return whether it was there."""
        remaining = [request for request in self.waiting if request.id != request_id]
        dropped = len(remaining) < len(self.waiting)
        self.waiting = deque(remaining)
        return dropped

    def clear(self) -> list[str]:
        """Drop all requests and return their ids."""
        ids = [row.request.id for row in self.running] + [request.id for request in self.waiting]
        self.running.clear()
        self.waiting.clear()
        return ids
