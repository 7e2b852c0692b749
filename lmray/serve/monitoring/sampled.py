"""Samples completions for drift detection, scores them in the background, and discards them unless retention is on.

The gateway's `Fleet` reports each attempt here, after it has chosen the version.
"""

from __future__ import annotations

import asyncio
import random
import traceback
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from lmray.engines.base import Request, TokenEvent
from lmray.errors import LmrayError
from lmray.logs import get_logger
from lmray.serve.monitoring.drift import DriftDetector
from lmray.serve.monitoring.samples import CompletionScorer, DriftSample, SampleStore

MAX_PENDING = 32
"""Completions queued for scoring; beyond this the oldest is dropped."""
logger = get_logger(__name__)


class ScoringQueue:
    """Scores sampled completions one by one, but only while no request waits for its first token."""

    def __init__(self, drift: DriftDetector, scorer: CompletionScorer, *, sample_store: SampleStore | None = None):
        self._drift = drift
        self._scorer = scorer
        self._sample_store = sample_store
        self._pending: deque[DriftSample] = deque()
        self._num_waiting = 0
        self._task: asyncio.Task[None] | None = None

    def pause(self) -> None:
        """Pauses scoring for a request that waits for its first token."""
        self._num_waiting += 1

    def resume(self) -> None:
        self._num_waiting -= 1
        self._start_if_idle()

    def push(self, sample: DriftSample) -> None:
        if len(self._pending) == MAX_PENDING:
            self._pending.popleft()
            self._drift.missed += 1
        self._pending.append(sample)
        self._start_if_idle()

    async def join(self) -> None:
        """Waits for the current scoring run to end, and for its scores to be compared."""
        if self._task is not None:
            await asyncio.wait({self._task})
        await self._drift.flush()

    def _start_if_idle(self) -> None:
        if self._pending and not self._num_waiting and (self._task is None or self._task.done()):
            self._task = asyncio.get_running_loop().create_task(self._score())

    async def _score(self) -> None:
        """Runs until the queue is empty or a request waits."""
        while self._pending and not self._num_waiting:
            sample = self._pending.popleft()
            try:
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
                self._scoring.resume()
            if is_sampled and event.token_id is not None:
                completion_ids.append(event.token_id)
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
            if completion_ids and version is not None:
                tokens = request.prompt_ids, tuple(completion_ids)
                self._scoring.push(DriftSample(version, *tokens, is_complete, has_images=bool(request.images)))
            if not has_started:
                self._scoring.resume()


def _format_error(error: Exception) -> str:
    """Omits the message of an unexpected error, which may quote the completion."""
    if isinstance(error, LmrayError | OSError):
        return str(error)
    return f"{type(error).__name__}\n" + "".join(traceback.format_tb(error.__traceback__))
