"""The scheduler: continuous batching with chunked prefill, prefix caching and preemption; bookkeeping only, no tensors.

In each step, every running sequence past its prompt decodes one token, and prefill chunks share the step up to a token
budget (Agrawal et al., "Sarathi-Serve", arXiv 2403.02310, section 4). Requests are admitted first come, first served.
When KV cache blocks run out, the newest running sequence is preempted and later recomputed. With speculative decoding,
a decode also carries draft tokens for the target model to verify.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from lmray.engines._native.blocks import BlockPool, hash_block
from lmray.engines._native.slots import RequestState
from lmray.engines._native.speculation_cost import AcceptanceRate
from lmray.engines.base import Request, TokenEvent, TokenLogprob


@dataclass(eq=False)
class Sequence(RequestState):
    """A request in the scheduler. From `RequestState` it has `request`, `num_computed_tokens` (the leading `token_ids`
    whose keys and values are in the KV cache), `num_generated` and `wants_prompt_logprobs`."""

    cache_salt: bytes = b""
    """Seed of the block hashes (adapter and tenant). Sequences with different salts share no prefix cache blocks."""
    token_ids: list[int] = field(default_factory=list)
    """The prompt, followed by the generated tokens."""
    image_positions: list[list[int]] = field(default_factory=list)
    """For each of the request's images, the positions of its tokens."""
    block_table: list[int] = field(default_factory=list)
    block_hashes: list[bytes] = field(default_factory=list)
    acceptance: AcceptanceRate = field(default_factory=AcceptanceRate)
    """Running acceptance rate of this sequence's draft tokens."""

    @property
    def num_uncomputed_tokens(self) -> int:
        return len(self.token_ids) - self.num_computed_tokens

    def append_token(
        self, token_id: int, stop_token_ids: frozenset[int], logprob: TokenLogprob | None = None
    ) -> TokenEvent:
        event = super().append_token(token_id, stop_token_ids, logprob)
        if event.token_id is not None:
            self.token_ids.append(token_id)
        return event

    def get_block_hashes(self, count: int, block_size: int) -> list[bytes]:
        """Prefix cache hashes of the first `count` blocks, which must be full."""
        for index in range(len(self.block_hashes), count):
            parent = self.block_hashes[-1] if self.block_hashes else self.cache_salt
            images = zip(self.request.images, self.image_positions, strict=True)
            digests = [image.digest for image, positions in images if positions[0] // block_size == index]
            tokens = self.token_ids[index * block_size : (index + 1) * block_size]
            self.block_hashes.append(hash_block(parent, tokens, digests))
        return self.block_hashes[:count]


@dataclass(frozen=True)
class ScheduledChunk:
    """Tokens `start` to `end` of a sequence in one step: a prefill chunk, or a decode with any draft tokens."""

    sequence: Sequence
    start: int
    end: int
    draft_token_ids: tuple[int, ...] = ()

    @property
    def token_ids(self) -> list[int]:
        return [*self.sequence.token_ids[self.start : self.end], *self.draft_token_ids]

    @property
    def end_with_draft(self) -> int:
        return self.end + len(self.draft_token_ids)

    @property
    def is_last(self) -> bool:
        """Whether the chunk reaches the end of the sequence, so that the next token can be sampled."""
        return self.end == len(self.sequence.token_ids)

    @property
    def is_decode(self) -> bool:
        """Whether the chunk is a one-token decode, to which draft tokens may be added."""
        return self.is_last and self.end - self.start == 1 and not self.sequence.wants_prompt_logprobs

    @property
    def num_logits(self) -> int:
        """Number of trailing tokens whose logits are needed."""
        if self.sequence.wants_prompt_logprobs:
            return self.end - self.start
        return 1 + len(self.draft_token_ids) if self.is_last else 0


@dataclass(frozen=True)
class SchedulerOutput:
    """The work of one step."""

    chunks: tuple[ScheduledChunk, ...]
    new_blocks: tuple[int, ...]
    """Blocks allocated for this step; their contents are uninitialized."""


@dataclass(frozen=True)
class SchedulerConfig:
    """Limits of the scheduler and size of the KV cache."""

    max_num_seqs: int
    """Maximum number of running sequences."""
    max_model_len: int
    """Maximum tokens per sequence, prompt included."""
    num_blocks: int
    block_size: int
    max_prefill_tokens: int
    """Prefill token budget per step. Like vLLM's `max_num_batched_tokens`, except that decodes do not count."""


class Scheduler:
    """The waiting and running queues and their KV cache blocks. The cache must fit one sequence of `max_model_len`."""

    def __init__(self, config: SchedulerConfig):
        assert config.num_blocks * config.block_size >= config.max_model_len
        self.config = config
        self.pool = BlockPool(config.num_blocks)
        self.running: list[Sequence] = []
        """In order of arrival."""
        self.waiting: deque[Sequence] = deque()
        self.num_preempted = 0
        self.num_prefix_hit_tokens = 0
        """Tokens whose prefill was skipped thanks to the prefix cache."""

    def add(self, request: Request, cache_salt: bytes = b"", image_positions: list[list[int]] | None = None) -> None:
        sequence = Sequence(request, self.config.max_model_len, cache_salt=cache_salt)
        sequence.token_ids = list(request.prompt_ids)
        sequence.image_positions = image_positions or []
        self.waiting.append(sequence)

    def schedule(self) -> SchedulerOutput:
        """Schedule running sequences, then admit waiting ones. Report each computed chunk with `mark_computed`."""
        chunks: list[ScheduledChunk] = []
        new_blocks: list[int] = []
        budget = self.config.max_prefill_tokens
        index = 0
        while index < len(self.running):  # preemption shortens the list from its end
            sequence = self.running[index]
            self._allocate_or_preempt(sequence, new_blocks)
            if index == len(self.running):  # the sequence itself was preempted
                break
            index += 1
            start = sequence.num_computed_tokens
            if sequence.num_uncomputed_tokens == 1:  # decode
                chunks.append(ScheduledChunk(sequence, start, start + 1))
            elif count := min(sequence.num_uncomputed_tokens, budget):  # chunked prefill
                budget -= count
                chunks.append(ScheduledChunk(sequence, start, start + count))
        while budget > 0 and (admitted := self._admit(new_blocks)) is not None:
            count = min(admitted.num_uncomputed_tokens, budget)
            budget -= count
            chunks.append(ScheduledChunk(admitted, admitted.num_computed_tokens, admitted.num_computed_tokens + count))
        return SchedulerOutput(tuple(chunks), tuple(new_blocks))

    def mark_computed(self, chunk: ScheduledChunk) -> None:
        """Record that the keys and values of `chunk` are in the KV cache."""
        chunk.sequence.num_computed_tokens = chunk.end
        self._cache_full_blocks(chunk.sequence, chunk.start)

    def allocate_lookahead(self, chunk: ScheduledChunk, count: int) -> tuple[int, list[int]]:
        """Allocate lookahead slots for up to `count` draft tokens after `chunk`; return how many fit, and the new
        blocks. Never preempts. `free_lookahead` releases the blocks that turn out unneeded."""
        sequence = chunk.sequence
        size = self.config.block_size
        sampling = sequence.request.sampling
        remaining = sampling.max_tokens - sequence.num_generated, self.config.max_model_len - len(sequence.token_ids)
        count = max(0, min(count, *(limit - 1 for limit in remaining)))
        missing = max(0, -(-(len(sequence.token_ids) + count) // size) - len(sequence.block_table))
        new_blocks = self.pool.allocate(min(missing, self.pool.num_free)) or []
        sequence.block_table += new_blocks
        return min(count, len(sequence.block_table) * size - len(sequence.token_ids)), new_blocks

    def free_lookahead(self, chunk: ScheduledChunk) -> None:
        """After verification, cache the blocks that accepted draft tokens filled and free those of rejected ones."""
        sequence = chunk.sequence
        needed = self._count_blocks(chunk.sequence)
        self._cache_full_blocks(sequence, chunk.end)
        self.pool.release(sequence.block_table[needed:])
        del sequence.block_table[needed:]

    def finish(self, sequence: Sequence, *, invalidate: bool = False) -> None:
        """Free a finished sequence. `invalidate` also removes its blocks from the prefix cache, as after NaN logits."""
        self.running.remove(sequence)
        if invalidate:
            self.pool.invalidate(sequence.block_table)
        self._free(sequence)

    def cancel(self, request_id: str) -> None:
        """Abort a running or waiting request. Unknown ids belong to finished requests and are ignored."""
        for queue in (self.running, self.waiting):
            for sequence in queue:
                if sequence.request.id == request_id:
                    queue.remove(sequence)
                    self._free(sequence)
                    return

    def clear(self) -> None:
        """Abort all requests."""
        for sequence in (*self.running, *self.waiting):
            self._free(sequence)
        self.running.clear()
        self.waiting.clear()

    def _allocate_or_preempt(self, sequence: Sequence, new_blocks: list[int]) -> None:
        """Allocate blocks for all tokens of a running sequence, preempting the newest (even itself) until they fit."""
        while (missing := self._count_blocks(sequence) - len(sequence.block_table)) > 0:
            if (allocated := self.pool.allocate(missing)) is not None:
                sequence.block_table += allocated
                new_blocks += allocated
                return
            victim = self.running.pop()
            self._preempt(victim)
            if victim is sequence:
                return

    def _preempt(self, sequence: Sequence) -> None:
        """Preempt by recomputation: free the blocks and put the sequence first in the waiting queue."""
        self._free(sequence)
        self.waiting.appendleft(sequence)
        self.num_preempted += 1

    def _admit(self, new_blocks: list[int]) -> Sequence | None:
        """Admit the first waiting sequence, with blocks for all its tokens; None if none is waiting or it does not fit.

        One block per running sequence stays free as headroom, or a preempted sequence would be readmitted and thrash.
        """
        if not self.waiting or len(self.running) >= self.config.max_num_seqs:
            return None
        sequence = self.waiting[0]
        size = self.config.block_size
        # Tokens whose logits are needed cannot come from the prefix cache: the last, or all for prompt logprobs.
        max_cached = 0 if sequence.wants_prompt_logprobs else (len(sequence.token_ids) - 1) // size
        cached = self.pool.match_prefix(sequence.get_block_hashes(max_cached, size))
        missing = self._count_blocks(sequence) - len(cached)
        allocated = self.pool.allocate(missing) if self.pool.num_free >= missing + len(self.running) else None
        if allocated is None:
            self.pool.release(cached)
            return None
        self.running.append(self.waiting.popleft())
        sequence.start_prefill_timer()
        sequence.block_table = cached + allocated
        sequence.num_computed_tokens = len(cached) * size
        self.num_prefix_hit_tokens += sequence.num_computed_tokens
        new_blocks += allocated
        return sequence

    def _cache_full_blocks(self, sequence: Sequence, start: int) -> None:
        """Add the blocks that became full since token `start` to the prefix cache."""
        size = self.config.block_size
        num_full = sequence.num_computed_tokens // size
        hashes = sequence.get_block_hashes(num_full, size)
        for index in range(start // size, num_full):
            self.pool.cache(sequence.block_table[index], hashes[index])

    def _count_blocks(self, sequence: Sequence) -> int:
        return -(-len(sequence.token_ids) // self.config.block_size)

    def _free(self, sequence: Sequence) -> None:
        self.pool.release(sequence.block_table)
        sequence.block_table = []
        sequence.num_computed_tokens = 0
