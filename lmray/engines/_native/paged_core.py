"""The paged engine core: continuous batching with paged attention, chunked prefill and multi-LoRA in one forward pass.

Runs on the calling thread. Shapes as in `decoder.py`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import nn

from lmray.engines._native.batch import Pass, Read
from lmray.engines._native.core import Outcome, Sampler, is_last, is_token
from lmray.engines._native.decoder import Batch, Decoder
from lmray.engines._native.lora_bank import LoraBank
from lmray.engines._native.scheduler import Chunk, Limits, Scheduler
from lmray.engines._native.speculation.base import Proposer
from lmray.engines._native.speculator import Speculator
from lmray.engines.base import Capabilities, Request
from lmray.errors import LmrayError
from lmray.ops.low_rank import Piece, make_pieces

BLOCK_SIZE = 16
"""Tokens per KV cache block."""


class PagedStepper:
    """The `EngineCore` of models that `PagedDecoder` supports."""

    def __init__(
        self,
        model: nn.Module,
        *,
        sampler: Sampler,
        capabilities: Capabilities,
        limits: Limits,
        compiled: bool = False,
    ):
        self.capabilities = capabilities
        self.scheduler = Scheduler(limits)
        self.num_generated = 0
        decoder = Decoder(model, compiled=compiled)
        self.adapters = LoraBank(model, decoder)
        self._runner = Pass(decoder, limits)
        self._sampler = sampler
        self._speculator: Speculator | None = None

    def speculate(self, proposer: Proposer, num_tokens: int) -> None:
        """Enable speculative decoding with up to `num_tokens` draft tokens per sequence and step."""
        self._speculator = Speculator(proposer, self.scheduler, num_tokens)

    def pack(self) -> None:
        """Take over the model's weights; see `PagedDecoder.pack`."""
        self._runner.decoder.pack()

    @property
    def busy(self) -> bool:
        return bool(self.scheduler.running or self.scheduler.waiting)

    def add(self, request: Request) -> None:
        self.scheduler.add(request, root=self.adapters.root(request.adapter) + b"/" + request.cache_salt.encode())

    def cancel(self, request_id: str) -> None:
        self.scheduler.cancel(request_id)

    def adapters_in_use(self) -> set[str | None]:
        return {sequence.request.adapter for sequence in (*self.scheduler.running, *self.scheduler.waiting)}

    def clear(self) -> None:
        self.scheduler.clear()

    def stats(self) -> dict[str, Any]:
        scheduler = self.scheduler
        return {
            "waiting": len(scheduler.waiting),
            "running": len(scheduler.running),
            "forward": "paged",
            "weights": self._runner.decoder.weights,
            "waiting_tokens": sum(sequence.num_unread for sequence in (*scheduler.waiting, *scheduler.running)),
            "free_blocks": scheduler.pool.num_free,
            "num_blocks": scheduler.pool.num_blocks,
            "preemptions": scheduler.num_preempted,
            "prefix_hit_tokens": scheduler.num_hit_tokens,
            **({"speculation": self._speculator.stats()} if self._speculator is not None else {}),
        }

    def step(self) -> list[tuple[str, Outcome]]:
        """Run the scheduled decodes and prefill chunks in one forward pass; sample for each fully computed sequence."""
        scheduled = self.scheduler.plan()
        if not scheduled.chunks:
            return []
        if self._speculator is not None:
            scheduled = self._speculator.extended(scheduled)
        chunks = sorted(scheduled.chunks, key=self._batch_order)
        self._runner.clear(scheduled.fresh)
        logits_nV = self._forward(chunks)
        for chunk in chunks:
            self.scheduler.done(chunk)
        outputs = self._sample([chunk for chunk in chunks if chunk.num_logits], logits_nV)
        if self._speculator is not None:
            self._speculator.timed(chunks, len(outputs))
        return outputs

    def _batch_order(self, chunk: Chunk) -> tuple[bool, int]:
        """Decodes first, ordered by their adapter's slots; then longer chunks."""
        slots = self.adapters.slots(chunk.sequence.request.adapter)
        return chunk.stop - chunk.start > 1, -1 if slots is None else slots.start

    def _forward(self, chunks: list[Chunk]) -> torch.Tensor:
        """Logits [n, V], `num_logits` of each chunk."""
        return self._runner.forward(self._make_batch(chunks))

    def _make_batch(self, chunks: list[Chunk]) -> Batch:
        inputs = [Read(chunk.tokens, chunk.start, chunk.sequence.blocks, chunk.num_logits) for chunk in chunks]
        batch = self._runner.batch(inputs)
        used = frozenset(name for chunk in chunks if (name := chunk.sequence.request.adapter) is not None)
        if not used:
            return batch
        with_logits = [(chunk, chunk.num_logits) for chunk in chunks if chunk.num_logits]
        return replace(
            batch,
            pieces=self._make_lora_segments([(chunk, chunk.stop - chunk.start) for chunk in chunks]),
            drawn_pieces=self._make_lora_segments(with_logits) if self.adapters.reaches_head else (),
            adapters=used,
        )

    def _make_lora_segments(self, rows: list[tuple[Chunk, int]]) -> Sequence[Piece]:
        slots = tuple((self.adapters.slots(chunk.sequence.request.adapter), count) for chunk, count in rows)
        return make_pieces(slots, self._runner.decoder.device)

    def _sample(self, chunks: list[Chunk], logits_nV: torch.Tensor) -> list[tuple[str, Outcome]]:
        """Record prompt log-probabilities, sample for fully computed sequences, and free finished ones. `logits_nV`
        follows the order of `chunks`."""
        complete: list[Chunk] = []
        indices: list[int] = []
        end = 0
        for chunk in chunks:
            start, end = end, end + chunk.num_logits
            if chunk.sequence.tells_prompt:
                chunk.sequence.chooser.read(logits_nV[start:end], chunk.start)
            if chunk.is_last:
                complete.append(chunk)
                indices += range(end - 1 - len(chunk.proposed), end)
        if not complete:
            return []
        sequences = [(chunk.sequence, chunk.proposed) for chunk in complete]
        sampled = self._sampler.verify(sequences, logits_nV if len(indices) == end else logits_nV[indices])
        for chunk, outputs in zip(complete, sampled, strict=True):
            self.num_generated += sum(map(is_token, outputs))
            if self._speculator is not None:
                self._speculator.settle(chunk)
            if is_last(outputs[-1]):
                self.scheduler.end(chunk.sequence, spoiled=isinstance(outputs[-1], LmrayError))
        return [(seq.request.id, out) for (seq, _), group in zip(sequences, sampled, strict=True) for out in group]
