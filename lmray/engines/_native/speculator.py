"""Speculative decoding in the engine's step: adds draft tokens when they pay off, and measures the result."""

from __future__ import annotations

from collections.abc import Sequence as Sequence_
from dataclasses import replace
from time import perf_counter
from typing import Any

from lmray.engines._native.scheduler import Chunk, Scheduler, StepPlan
from lmray.engines._native.speculation.base import Proposer
from lmray.engines._native.speculation_cost import Payoff


class Speculator:
    """Works with one scheduler. Each step calls `add_draft_tokens`, then (after the forward pass and verification)
    `finish_verification` and `record_step`."""

    def __init__(self, proposer: Proposer, scheduler: Scheduler, num_tokens: int):
        self.payoff = Payoff()
        self._proposer, self._scheduler, self._num_tokens = proposer, scheduler, num_tokens
        self._started_s = 0.0
        self._requested_drafts = self._is_decode_only = False

    def extended(self, scheduled: StepPlan) -> StepPlan:
        """Return `scheduled` with draft tokens added to its decodes."""
        self._started_s = perf_counter()
        chunks = [chunk for chunk in scheduled.chunks if chunk.generates]
        counts = self.payoff.num_tokens(len(chunks), [chunk.sequence.chance for chunk in chunks], self._num_tokens)
        new_blocks, requests = list(scheduled.fresh), []
        for chunk, count in zip(chunks, counts, strict=True):
            num_slots, allocated = self._scheduler.make_room(chunk, count)
            new_blocks += allocated
            if num_slots > 0:
                requests.append((chunk, num_slots))
        self._requested_drafts, self._is_decode_only = bool(requests), len(chunks) == len(scheduled.chunks)
        self._proposer.forget(new_blocks)
        proposals = self._proposer.propose([(chunk.sequence, num_slots) for chunk, num_slots in requests])
        proposed = {id(chunk): tuple(tokens) for (chunk, _), tokens in zip(requests, proposals, strict=True)}
        extended = tuple(replace(chunk, proposed=proposed.get(id(chunk), ())) for chunk in scheduled.chunks)
        return StepPlan(extended, tuple(new_blocks))

    def settle(self, chunk: Chunk) -> None:
        """Account for a verified chunk; its sequence's `num_computed_tokens` includes the accepted draft tokens."""
        self._scheduler.settle(chunk)
        if chunk.proposed:
            sequence = chunk.sequence
            self.payoff.verified(sequence.chance, len(chunk.proposed), sequence.length - chunk.end)

    def timed(self, chunks: Sequence_[Chunk], num_generated: int) -> None:
        """Time the step, unless it included a prefill (of the target or the draft model), which would skew the time."""
        num_proposed = sum(len(chunk.proposed) for chunk in chunks)
        if self._is_decode_only and (num_proposed or not self._requested_drafts):
            seconds = perf_counter() - self._started_s
            self.payoff.took(len(chunks), seconds, num_proposed=num_proposed, num_generated=num_generated)

    def stats(self) -> dict[str, Any]:
        cost_model = self.payoff
        return {
            "proposed": cost_model.num_proposed,
            "accepted": cost_model.num_accepted,
            "acceptance": cost_model.num_accepted / cost_model.num_proposed if cost_model.num_proposed else None,
            "gain": cost_model.gain,
            "active": cost_model.active,
        }
