"""Samples completions for drift detection, scores them in the background, and discards them unless retention is on.

The gateway's `Fleet` reports each attempt here, after it has chosen the version.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from lmray.common.logs import get_logger
from lmray.errors import LmrayError
from lmray.inference.engines.base import Request, TokenEvent
from lmray.serve.monitoring.drift import DriftDetector
from lmray.serve.monitoring.samples import CompletionScorer, DriftSample, SampleStore

MAX_PENDING = 32
"""Completions queued for scoring; beyond this the oldest is dropped."""
BUDGET = 0.05
"""Share of the time in which a gateway scores a sample while it has requests. The time includes the wait for a replica,
so scoring slows down as they fill up."""
MAX_PAUSE_S = 60.0
"""Longest pause after a sample, so that one that waited for minutes does not stop scoring for hours."""
AWAKE_S = 30.0
"""Time after a client's request for which a model that scales to zero surely runs: below every downscale delay."""
logger = get_logger(__name__)


class ScoringQueue:
    """Scores sampled completions one by one: within `BUDGET` while the gateway has requests, else without a pause."""

    def __init__(
        self,
        drift: DriftDetector,
        scorer: CompletionScorer,
        *,
        sample_store: SampleStore | None = None,
        scales_to_zero: bool = False,
        clock: Callable[[], float] = time.monotonic,
    ):
        """`scales_to_zero`: whether the base model does. It then scores only while clients keep it running."""
        self._drift = drift
        self._scorer = scorer
        self._sample_store = sample_store
        self._scales_to_zero = scales_to_zero
        self._clock = clock
        self._pending: deque[DriftSample] = deque()
        self._num_requests = 0
        self._due_s = -math.inf
        """When the budget allows the next sample."""
        self._base_used_s = -math.inf
        self._task: asyncio.Task[None] | None = None

    def pause(self) -> None:
        """Holds scoring to its budget until the matching `resume`, for a client's request."""
        self._num_requests += 1

    def resume(self) -> None:
        self._num_requests -= 1
        self._start_if_due()

    def record_base_use(self) -> None:
        """Notes that a replica of the base model has just answered a client."""
        self._base_used_s = self._clock()

    def push(self, sample: DriftSample) -> None:
        if len(self._pending) == MAX_PENDING:
            self._pending.popleft()
            self._drift.missed += 1
        self._pending.append(sample)
        self._start_if_due()

    async def join(self) -> None:
        """Waits for the current scoring run to end, and for its scores to be compared."""
        if self._task is not None:
            await asyncio.wait({self._task})
        await self._drift.flush()

    def _is_due(self) -> bool:
        return bool(self._pending) and (not self._num_requests or self._clock() >= self._due_s)

    def _start_if_due(self) -> None:
        """There is no timer: only requests hold scoring back, and each calls this as it ends."""
        if self._is_due() and (self._task is None or self._task.done()):
            self._task = asyncio.get_running_loop().create_task(self._score_due())

    async def _score_due(self) -> None:
        while self._is_due():
            began_s = self._clock()
            await self._score(self._pending.popleft())
            ended_s = self._clock()
            pause_s = (ended_s - began_s) * (1 / BUDGET - 1)
            self._due_s = ended_s + min(pause_s, MAX_PAUSE_S)

    async def _score(self, sample: DriftSample) -> None:
        may_be_asleep = self._scales_to_zero and self._clock() - self._base_used_s > AWAKE_S
        try:
            if may_be_asleep:
                scores = self._scorer.score_text(sample)
            else:
                scores = await self._scorer.score(sample)
            await self._drift.add(sample.version, scores)
            if self._sample_store is not None:
                await asyncio.to_thread(self._sample_store.save, self._scorer.to_record(sample, scores))
        except Exception as error:  # monitoring must survive any sample
            self._drift.missed += 1
            logger.warning("a completion of `%s` was not scored: %s", sample.version, _format_error(error))


class CompletionSampler:
    """Passes a random `fraction` of the completions to `scoring`."""

    def __init__(self, scoring: ScoringQueue, *, base_version: str, fraction: float, rng: random.Random | None = None):
        self._scoring = scoring
        self._base_version = base_version
        self._fraction = fraction
        self._rng = rng or random.Random()

    @contextmanager
    def observe(self, request: Request, is_merged: bool) -> Iterator[Callable[[TokenEvent], None]]:
        """Gives a callback for the events of `request`. A merged model's version arrives with its first event."""
        is_sampled = request.sampling.max_tokens > 0 and self._rng.random() < self._fraction
        completion_ids: list[int] = []
        version = None if is_merged else request.adapter or self._base_version
        has_started = is_complete = False

        def on_event(event: TokenEvent) -> None:
            nonlocal has_started, is_complete, version
            if not has_started:
                has_started = True
                version = version or event.version
            if is_sampled:
                completion_ids.extend(event.token_ids)
            is_complete = event.finish_reason is not None

        self._scoring.pause()
        try:
            yield on_event
        except GeneratorExit:  # a stop string ended it
            raise
        except BaseException:  # it failed, or the client disconnected
            completion_ids.clear()
            raise
        finally:
            if has_started and not is_merged:
                self._scoring.record_base_use()
            if completion_ids and version is not None:
                tokens = request.prompt_ids, tuple(completion_ids)
                self._scoring.push(DriftSample(version, *tokens, is_complete, has_images=bool(request.images)))
            self._scoring.resume()


def _format_error(error: Exception) -> str:
    """Omits the message of an unexpected error, which may quote the completion."""
    if isinstance(error, LmrayError | OSError):
        return str(error)
    return f"{type(error).__name__}\n" + "".join(traceback.format_tb(error.__traceback__))
