"""Speculative decoding in the engine's step: adds draft tokens when they pay off, and measures the result."""

from __future__ import annotations

from collections.abc import Sequence as Sequence_
from dataclasses import replace
from time import perf_counter
from typing import Any

from lmray.inference.engines._native.scheduler import ScheduledChunk, Scheduler, SchedulerOutput
from lmray.inference.engines._native.speculation.base import Proposer
from lmray.inference.engines._native.speculation_cost import SpeculationCostModel


class Speculator:
    """Works with one scheduler. Each step calls `add_draft_tokens`, then (after the forward pass and verification)
    `finish_verification` and `record_step`."""

    def __init__(self, proposer: Proposer, scheduler: Scheduler, num_tokens: int):
        self.cost_model = SpeculationCostModel()
        self._proposer = proposer
        self._scheduler = scheduler
        self._num_tokens = num_tokens
        self._started_s = 0.0
        self._requested_drafts = self._is_decode_only = False

    def add_draft_tokens(self, scheduled: SchedulerOutput) -> SchedulerOutput:
        """Return `scheduled` with draft tokens added to its decodes."""
        self._started_s = perf_counter()
        chunks = [chunk for chunk in scheduled.chunks if chunk.is_decode]
        acceptances = [chunk.sequence.acceptance for chunk in chunks]
        counts = self.cost_model.choose_num_draft_tokens(len(chunks), acceptances, self._num_tokens)
        new_blocks = list(scheduled.new_blocks)
        requests = []
        for chunk, count in zip(chunks, counts, strict=True):
            num_slots, allocated = self._scheduler.allocate_lookahead(chunk, count)
            new_blocks += allocated
            if num_slots > 0:
                requests.append((chunk, num_slots))
        self._requested_drafts = bool(requests)
        self._is_decode_only = len(chunks) == len(scheduled.chunks)
        self._proposer.reset_blocks(new_blocks)
        proposals = self._proposer.propose([(chunk.sequence, num_slots) for chunk, num_slots in requests])
        proposed = {id(chunk): tuple(tokens) for (chunk, _), tokens in zip(requests, proposals, strict=True)}
        extended = tuple(replace(chunk, draft_token_ids=proposed.get(id(chunk), ())) for chunk in scheduled.chunks)
        return SchedulerOutput(extended, tuple(new_blocks))

    def finish_verification(self, chunk: ScheduledChunk) -> None:
        """Account for a verified chunk; its sequence's `num_computed_tokens` includes the accepted draft tokens."""
        self._scheduler.free_lookahead(chunk)
        if chunk.draft_token_ids:
            num_accepted = chunk.sequence.num_computed_tokens - chunk.end
            self.cost_model.record_verification(chunk.sequence.acceptance, len(chunk.draft_token_ids), num_accepted)

    def record_step(self, chunks: Sequence_[ScheduledChunk], num_generated: int) -> None:
        """Time the step, unless it included a prefill (of the target or the draft model), which would skew the time."""
        num_proposed = sum(len(chunk.draft_token_ids) for chunk in chunks)
        if self._is_decode_only and (num_proposed or not self._requested_drafts):
            seconds = perf_counter() - self._started_s
            self.cost_model.record_step(len(chunks), seconds, num_proposed=num_proposed, num_generated=num_generated)

    def stats(self) -> dict[str, Any]:
        cost_model = self.cost_model
        return {
            "proposed": cost_model.num_proposed,
            "accepted": cost_model.num_accepted,
            "acceptance": cost_model.num_accepted / cost_model.num_proposed if cost_model.num_proposed else None,
            "gain": cost_model.speedup,
            "active": cost_model.active,
        }
