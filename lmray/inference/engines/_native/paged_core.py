"""The paged engine core: continuous batching with paged attention, chunked prefill and multi-LoRA in one forward pass.

Runs on the calling thread. Shapes as in `decoder.py`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import torch

from lmray.errors import LmrayError
from lmray.inference.engines._images import ImageTokens
from lmray.inference.engines._native.batch import ModelRunner, SequenceInput
from lmray.inference.engines._native.core import BatchSampler, StepOutput, is_final_output, is_token
from lmray.inference.engines._native.decoder import ForwardBatch, PagedDecoder
from lmray.inference.engines._native.images import ImageEmbedder, ImageEmbeddings
from lmray.inference.engines._native.lora_bank import LoraBank
from lmray.inference.engines._native.scheduler import ScheduledChunk, Scheduler, SchedulerConfig
from lmray.inference.engines._native.speculation.base import Proposer
from lmray.inference.engines._native.speculator import Speculator
from lmray.inference.engines.base import Capabilities, Request
from lmray.models.ops.low_rank import LoraSegment, make_segments
from lmray.models.ops.transfer import copy_to_device

if TYPE_CHECKING:
    from lmray.models.types import HFModel


class PagedCore:
    """The `EngineCore` of models that `PagedDecoder` supports."""

    def __init__(
        self,
        model: HFModel,
        *,
        sampler: BatchSampler,
        capabilities: Capabilities,
        limits: SchedulerConfig,
        compiled: bool = False,
    ):
        self.capabilities = capabilities
        self.scheduler = Scheduler(limits)
        self.num_generated = 0
        decoder = PagedDecoder(model, compiled=compiled)
        self.adapters = LoraBank(model, decoder)
        self._runner = ModelRunner(decoder, limits)
        self._sampler = sampler
        self._speculator: Speculator | None = None
        self._image_tokens = ImageTokens(model)
        self._embedder = ImageEmbedder(self.adapters)
        self._failures: dict[str, StepOutput] = {}
        """Errors of requests that never reached a forward pass, until a step returns them."""

    def enable_speculation(self, proposer: Proposer, num_tokens: int) -> None:
        """Enable speculative decoding with up to `num_tokens` draft tokens per sequence and step."""
        self._speculator = Speculator(proposer, self.scheduler, num_tokens)

    def pack(self) -> None:
        """Take over the model's weights; see `PagedDecoder.pack`."""
        self._runner.decoder.pack()

    @property
    def has_unfinished_requests(self) -> bool:
        return bool(self.scheduler.running or self.scheduler.waiting or self._failures)

    def add(self, request: Request) -> None:
        salt = self.adapters.cache_salt(request.adapter) + b"/" + request.cache_salt.encode()
        try:
            self.scheduler.add(request, salt, self._image_tokens.locate(request))
        except LmrayError as error:
            self._failures[request.id] = error

    def cancel(self, request_id: str) -> None:
        self._failures.pop(request_id, None)
        self.scheduler.cancel(request_id)

    def adapters_in_use(self) -> set[str | None]:
        return {sequence.request.adapter for sequence in (*self.scheduler.running, *self.scheduler.waiting)}

    def clear(self) -> None:
        self._failures.clear()
        self.scheduler.clear()

    def stats(self) -> dict[str, Any]:
        scheduler = self.scheduler
        return {
            "waiting": len(scheduler.waiting),
            "running": len(scheduler.running),
            "forward": "paged",
            "weights": self._runner.decoder.weight_layout,
            "waiting_tokens": sum(seq.num_uncomputed_tokens for seq in (*scheduler.waiting, *scheduler.running)),
            "free_blocks": scheduler.pool.num_free,
            "num_blocks": scheduler.pool.num_blocks,
            "kv_cache_usage": 1 - scheduler.pool.num_free / scheduler.pool.num_blocks,
            "preemptions": scheduler.num_preempted,
            "prefix_hit_tokens": scheduler.num_prefix_hit_tokens,
            **({"speculation": self._speculator.stats()} if self._speculator is not None else {}),
        }

    def step(self) -> list[tuple[str, StepOutput]]:
        """Run the scheduled decodes and prefill chunks in one forward pass; sample for each fully computed sequence."""
        scheduled = self.scheduler.schedule()
        images = self._embed_images(scheduled.chunks)
        failures = self._failures
        self._failures = {}
        if failures:
            chunks = [chunk for chunk in scheduled.chunks if chunk.sequence.request.id not in failures]
            scheduled = replace(scheduled, chunks=tuple(chunks))
        if not scheduled.chunks:
            return list(failures.items())
        if self._speculator is not None:
            scheduled = self._speculator.add_draft_tokens(scheduled)
        chunks = sorted(scheduled.chunks, key=self._batch_order)
        self._runner.zero_blocks(scheduled.new_blocks)
        logits_nV = self._forward(chunks, images)
        for chunk in chunks:
            self.scheduler.mark_computed(chunk)
        outputs = self._sample([chunk for chunk in chunks if chunk.num_logits], logits_nV)
        if self._speculator is not None:
            self._speculator.record_step(chunks, len(outputs))
        return [*failures.items(), *outputs]

    def _embed_images(self, chunks: Sequence[ScheduledChunk]) -> dict[str, list[ImageEmbeddings]]:
        """The image embeddings of `chunks` by request id. A request whose image fails is finished."""
        images = {}
        for chunk in chunks:
            try:
                if chunk.sequence.image_positions:
                    images[chunk.sequence.request.id] = self._embedder.embed(chunk)
            except LmrayError as error:
                self._failures[chunk.sequence.request.id] = error
                self.scheduler.finish(chunk.sequence)
        return images

    def _batch_order(self, chunk: ScheduledChunk) -> tuple[bool, int]:
        """Decodes first, ordered by their adapter's slots; then longer chunks."""
        slots = self.adapters.slots(chunk.sequence.request.adapter)
        return chunk.end_with_draft - chunk.start > 1, -1 if slots is None else slots.start

    def _forward(self, chunks: list[ScheduledChunk], images: dict[str, list[ImageEmbeddings]]) -> torch.Tensor:
        """Logits [n, V], `num_logits` of each chunk."""
        batch = self._make_batch(chunks)
        if not images:
            return self._runner.forward(batch)

        offset = 0
        placed = []
        for chunk in chunks:
            for indices, embeddings_MI in images.get(chunk.sequence.request.id, ()):
                placed.append(([offset + index for index in indices], embeddings_MI))
            offset += chunk.end_with_draft - chunk.start
        return self._runner.forward(replace(batch, image_embeddings=placed) if placed else batch)

    def _make_batch(self, chunks: list[ScheduledChunk]) -> ForwardBatch:
        inputs = [
            SequenceInput(chunk.token_ids, chunk.start, chunk.sequence.block_table, chunk.num_logits)
            for chunk in chunks
        ]
        batch = self._runner.make_batch(inputs)
        used = frozenset(name for chunk in chunks if (name := chunk.sequence.request.adapter) is not None)
        if not used:
            return batch
        with_logits = [(chunk, chunk.num_logits) for chunk in chunks if chunk.num_logits]
        return replace(
            batch,
            lora_segments=self._make_lora_segments([(chunk, chunk.end_with_draft - chunk.start) for chunk in chunks]),
            logit_lora_segments=self._make_lora_segments(with_logits) if self.adapters.targets_lm_head else (),
            adapters=used,
        )

    def _make_lora_segments(self, rows: list[tuple[ScheduledChunk, int]]) -> Sequence[LoraSegment]:
        slots = tuple((self.adapters.slots(chunk.sequence.request.adapter), count) for chunk, count in rows)
        return make_segments(slots, self._runner.decoder.device)

    def _sample(self, chunks: list[ScheduledChunk], logits_nV: torch.Tensor) -> list[tuple[str, StepOutput]]:
        """Record prompt log-probabilities, sample for fully computed sequences, and free finished ones. `logits_nV`
        follows the order of `chunks`."""
        complete: list[ScheduledChunk] = []
        indices: list[int] = []
        end = 0
        for chunk in chunks:
            start = end
            end = end + chunk.num_logits
            if chunk.sequence.wants_prompt_logprobs:
                chunk.sequence.sampler.record_prompt_logprobs(logits_nV[start:end], chunk.start)
            if chunk.is_last:
                complete.append(chunk)
                indices += range(end - 1 - len(chunk.draft_token_ids), end)
        if not complete:
            return []
        sequences = [(chunk.sequence, chunk.draft_token_ids) for chunk in complete]
        if len(indices) < end:
            logits_nV = logits_nV.index_select(0, copy_to_device(indices, logits_nV.device))
        sampled = self._sampler.verify(sequences, logits_nV)
        for chunk, outputs in zip(complete, sampled, strict=True):
            self.num_generated += sum(map(is_token, outputs))
            if self._speculator is not None:
                self._speculator.finish_verification(chunk)
            if is_final_output(outputs[-1]):
                self.scheduler.finish(chunk.sequence, invalidate=isinstance(outputs[-1], LmrayError))
        return [(seq.request.id, out) for (seq, _), group in zip(sequences, sampled, strict=True) for out in group]
