"""Usage and timing of one HTTP request, from its first byte to its last, however it ends."""

from __future__ import annotations

import logging
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field

from lmray.common.logs import get_logger
from lmray.inference.engines.base import TokenEvent
from lmray.inference.output.filters.base import FilterMatch
from lmray.serve.monitoring.metrics import GatewayMetrics

CLIENT_CLOSED = 499
"""Status in logs and metrics for a client that disconnected; never received by anyone."""
ACCESS_LOG = "lmray.serve.access"
"""The logger of requests."""
FILTERS_LOG = "lmray.serve.filters"
"""The logger of filter matches."""


def _get_opt_in_logger(name: str) -> logging.Logger:
    """A logger that ignores the default level of `lmray`: it logs only if its own level or the root's enables it."""
    logger = get_logger(name)
    logger.addFilter(lambda record: bool(logger.level) or logging.getLogger().isEnabledFor(record.levelno))
    return logger


access_logger = _get_opt_in_logger(ACCESS_LOG)
filters_logger = _get_opt_in_logger(FILTERS_LOG)


@dataclass
class RequestStats:
    """Filled in while a request runs, and reported to the metrics and the log once, at the end."""

    metrics: GatewayMetrics
    request_id: str
    path: str = ""
    """The route's path; empty if no route matched."""
    key: str = ""
    """The key's name."""
    model: str = ""
    """Name of the served model."""
    status: int = 0
    num_prompt_tokens: int = 0
    num_completion_tokens: int = 0
    finish_reasons: set[str] = field(default_factory=set)
    """Those of the completions that have ended, as the client gets them."""
    started_s: float = field(default_factory=time.perf_counter)
    submitted_s: float = 0.0
    exit_stack: AsyncExitStack = field(default_factory=AsyncExitStack)
    """Cleanup for the end of the request."""
    _matches: defaultdict[tuple[str, str, str], Counter[str]] = field(
        default_factory=lambda: defaultdict(Counter), init=False
    )
    """(filter, prompts or completions, action) -> counts by kind of match."""
    _is_used: bool = field(default=False, init=False)
    """Whether the use of its model and key was counted."""

    @property
    def num_tokens(self) -> int:
        return self.num_prompt_tokens + self.num_completion_tokens

    @property
    def _labels(self) -> tuple[str, str]:
        """The current model and key labels. The first call, by which both are known, counts their use."""
        if not self._is_used:
            self._is_used = True
            self.metrics.use(self.model, self.key)
        return self.metrics.labels(self.model, self.key)

    def record_submission(self, num_prompt_tokens: int) -> None:
        """Marks the submission to the engine; the request counts as running until `close`."""
        self.submitted_s = time.perf_counter()
        self.num_prompt_tokens = num_prompt_tokens
        model, _ = self._labels
        # This same series is decremented, even if it is dropped meanwhile.
        running = self.metrics.find_series(self.metrics.running, model)
        running.inc()
        self._inter_token_s = self.metrics.find_series(self.metrics.inter_token_s, model)
        self.exit_stack.callback(running.dec)

    def record_event(self, event: TokenEvent, previous_s: float | None) -> float:
        """Counts an engine event and returns the time; pass that as `previous_s` with the completion's next event."""
        now_s = time.perf_counter()
        self.num_completion_tokens += event.num_tokens

        num_gaps = len(event.earlier_ids)
        if previous_s is None:
            self._record_first_token(event, now_s - event.held_s - self.submitted_s)
            gap_s = 0.0
        else:
            num_gaps += 1
            gap_s = (now_s - previous_s) / num_gaps

        if event.inter_token_s is not None:
            gap_s = event.inter_token_s
        for _ in range(num_gaps):
            self._inter_token_s.observe(gap_s)
        return now_s

    def _record_first_token(self, event: TokenEvent, ttft_s: float) -> None:
        model, _ = self._labels
        self.metrics.find_series(self.metrics.first_token_s, model).observe(max(0.0, ttft_s))
        if event.prefill_s is not None:
            self.metrics.find_series(self.metrics.queue_s, model).observe(max(0.0, ttft_s - event.prefill_s))

    def record_matches(self, on: str, matches: Sequence[FilterMatch]) -> None:
        """Counts filter matches in `prompts` or `answers`."""
        for match in matches:
            self.metrics.filtered.labels(match.label, on, match.kind, match.action).inc()
            self._matches[match.label, on, match.action][match.kind] += 1

    def _log_matches(self) -> None:
        for (label, on, action), kinds in list(self._matches.items()):  # a tokenizer thread may still be writing
            counts = " ".join(f"{kind}={num}" for kind, num in sorted(kinds.copy().items()))
            filters_logger.info("request=%s filter=%s on=%s action=%s %s", self.request_id, label, on, action, counts)

    async def close(self) -> None:
        """Runs the cleanup, updates the metrics, and logs the request and its filter matches, without their text."""
        await self.exit_stack.aclose()
        self._log_matches()
        if not self.path:
            return
        model, key = self._labels
        self.metrics.find_series(self.metrics.requests, self.path, model, key, str(self.status)).inc()
        self.metrics.find_series(self.metrics.prompt_tokens, model, key).inc(self.num_prompt_tokens)
        self.metrics.find_series(self.metrics.completion_tokens, model, key).inc(self.num_completion_tokens)
        duration_s = time.perf_counter() - self.started_s
        is_refused = 400 <= self.status < CLIENT_CLOSED
        if self.submitted_s and not is_refused:  # under an overload, quick refusals would make the endpoint look fast
            self.metrics.find_series(self.metrics.duration_s, self.path, model).observe(duration_s)

        access_logger.info(
            "request=%s path=%s model=%s key=%s status=%d prompt_tokens=%d answer_tokens=%d seconds=%.3f",
            self.request_id,
            self.path,
            self.model or "-",
            self.key or "-",
            self.status,
            self.num_prompt_tokens,
            self.num_completion_tokens,
            duration_s,
        )
