"""The scheduler: continuous batching with chunked prefill, prefix caching and preemption; bookkeeping only, no tensors.

In each step, every running sequence past its prompt decodes one token, and prefill chunks share the step up to a token
budget (Agrawal et al., "Sarathi-Serve", arXiv 2403.02310, section 4). Requests are admitted first come, first served.
When KV cache blocks run out, the newest running sequence is preempted and later recomputed. With speculative decoding,
a decode also carries draft tokens for the target model to verify.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field

from lmray.inference.engines._native.blocks import BlockPool, hash_block
from lmray.inference.engines._native.slots import RequestState
from lmray.inference.engines._native.speculation_cost import AcceptanceRate
from lmray.inference.engines.base import Request, TokenEvent, TokenLogprob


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
    """The sequence's KV cache blocks, in the order of its tokens."""
    block_hashes: list[bytes] = field(default_factory=list)
    """The hashes that `get_block_hashes` has computed so far."""
    acceptance: AcceptanceRate = field(default_factory=AcceptanceRate)
    """Running acceptance rate of this sequence's draft tokens."""

    @property
    def num_uncomputed_tokens(self) -> int:
        return len(self.token_ids) - self.num_computed_tokens

    def append_token(
        self, token_id: int, stop_token_ids: frozenset[int], logprob: TokenLogprob | None = None
    ) -> TokenEvent:
        event = super().append_token(token_id, stop_token_ids, logprob)
        if event.token_id is not None:  # a stop token is no part of the output
            self.token_ids.append(token_id)
        return event

    def get_block_hashes(self, count: int, block_size: int) -> list[bytes]:
        """Prefix cache hashes of the first `count` blocks, which must be full."""
        for index in range(len(self.block_hashes), count):
            # Keys and values depend on all earlier tokens, so each hash includes the one before it.
            parent = self.block_hashes[-1] if self.block_hashes else self.cache_salt
            tokens = self.token_ids[index * block_size : (index + 1) * block_size]

            # Different images have the same tokens, so the hash also includes the images that begin in the block.
            images = zip(self.request.images, self.image_positions, strict=True)
            digests = [image.digest for image, positions in images if positions[0] // block_size == index]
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
        if not self.is_last:  # in the middle of a prompt, the next token is known
            return 0
        return 1 + len(self.draft_token_ids)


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
        """The sequences that hold blocks, in order of arrival."""
        self.waiting: deque[Sequence] = deque()
        self.num_preempted = 0
        self.num_prefix_hit_tokens = 0
        """Tokens whose prefill was skipped thanks to the prefix cache."""

    def add(self, request: Request, cache_salt: bytes = b"", image_positions: list[list[int]] | None = None) -> None:
        """Put `request` at the end of the waiting queue."""
        sequence = Sequence(request, self.config.max_model_len, cache_salt=cache_salt)
        sequence.token_ids = list(request.prompt_ids)
        sequence.image_positions = image_positions or []
        self.waiting.append(sequence)

    def schedule(self) -> SchedulerOutput:
        """Choose the work of the next step. The caller reports each chunk that it has computed with `mark_computed`."""
        chunks: list[ScheduledChunk] = []
        new_blocks: list[int] = []
        prefill_budget = self.config.max_prefill_tokens

        # Running sequences come first, so that new requests get only the blocks and the budget that they leave.
        index = 0
        while index < len(self.running):  # preemption shortens the list from its end
            sequence = self.running[index]
            self._allocate_or_preempt(sequence, new_blocks)
            if index == len(self.running):  # the sequence itself was preempted
                break
            index += 1

            start = sequence.num_computed_tokens
            if sequence.num_uncomputed_tokens == 1:  # a decode takes no budget, so long prompts cannot stall it
                chunks.append(ScheduledChunk(sequence, start, start + 1))
                continue
            num_tokens = min(sequence.num_uncomputed_tokens, prefill_budget)
            if num_tokens:
                prefill_budget -= num_tokens
                chunks.append(ScheduledChunk(sequence, start, start + num_tokens))

        # Admission ends at the first waiting sequence that does not fit: shorter ones must not starve it.
        while prefill_budget > 0:
            admitted = self._admit(new_blocks)
            if admitted is None:
                break
            start = admitted.num_computed_tokens  # above 0 after a prefix cache hit
            num_tokens = min(admitted.num_uncomputed_tokens, prefill_budget)
            prefill_budget -= num_tokens
            chunks.append(ScheduledChunk(admitted, start, start + num_tokens))

        return SchedulerOutput(tuple(chunks), tuple(new_blocks))

    def mark_computed(self, chunk: ScheduledChunk) -> None:
        """Record that the keys and values of `chunk` are in the KV cache."""
        chunk.sequence.num_computed_tokens = chunk.end
        self._cache_full_blocks(chunk.sequence, chunk.start)

    def allocate_lookahead(self, chunk: ScheduledChunk, count: int) -> tuple[int, list[int]]:
        """Allocate lookahead slots for up to `count` draft tokens after `chunk`; return how many fit, and the new
        blocks. Never preempts. `free_lookahead` releases the blocks that turn out unneeded."""
        sequence = chunk.sequence
        num_tokens = len(sequence.token_ids)
        block_size = self.config.block_size

        # Verification yields one token more than the accepted drafts, and that one must be within the limits too.
        left_in_request = sequence.request.sampling.max_tokens - sequence.num_generated
        left_in_context = self.config.max_model_len - num_tokens
        num_drafts = max(0, min(count, left_in_request - 1, left_in_context - 1))

        num_needed = math.ceil((num_tokens + num_drafts) / block_size)
        num_missing = max(0, num_needed - len(sequence.block_table))
        new_blocks = self.pool.allocate(min(num_missing, self.pool.num_free)) or []
        sequence.block_table += new_blocks

        num_free_slots = len(sequence.block_table) * block_size - num_tokens
        return min(num_drafts, num_free_slots), new_blocks

    def free_lookahead(self, chunk: ScheduledChunk) -> None:
        """After verification, cache the blocks that accepted draft tokens filled and free those of rejected ones."""
        sequence = chunk.sequence
        self._cache_full_blocks(sequence, chunk.end)

        num_needed = self._count_blocks(sequence)
        self.pool.release(sequence.block_table[num_needed:])
        del sequence.block_table[num_needed:]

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
        """Allocate blocks for all tokens of a running sequence, and add them to `new_blocks`. Until they fit, preempt
        the newest running sequence, which may be this one."""
        num_missing = self._count_blocks(sequence) - len(sequence.block_table)
        if num_missing <= 0:
            return

        while True:
            allocated = self.pool.allocate(num_missing)
            if allocated is not None:
                sequence.block_table += allocated
                new_blocks += allocated
                return

            # Since the newest yields and the cache fits one whole sequence, the oldest can always finish.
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
        """Move the first waiting sequence to the running ones, with blocks for all its tokens, and add those that were
        allocated to `new_blocks`. Return the sequence; None if none is waiting or it does not fit."""
        if not self.waiting or len(self.running) >= self.config.max_num_seqs:
            return None
        sequence = self.waiting[0]
        block_size = self.config.block_size

        # Tokens whose logits are needed cannot come from the prefix cache: the last, or all for prompt logprobs.
        max_cached_blocks = 0 if sequence.wants_prompt_logprobs else (len(sequence.token_ids) - 1) // block_size
        cached = self.pool.match_prefix(sequence.get_block_hashes(max_cached_blocks, block_size))

        # One block per running sequence stays free, or a preempted sequence would be readmitted and thrash.
        headroom = len(self.running)
        num_missing = self._count_blocks(sequence) - len(cached)
        allocated = None
        if self.pool.num_free >= num_missing + headroom:
            allocated = self.pool.allocate(num_missing)
        if allocated is None:
            self.pool.release(cached)  # `match_prefix` has added a reference to each
            return None

        self.running.append(self.waiting.popleft())
        sequence.start_prefill_timer()
        sequence.block_table = cached + allocated
        sequence.num_computed_tokens = len(cached) * block_size
        self.num_prefix_hit_tokens += sequence.num_computed_tokens
        if sequence.num_cached_tokens is None:  # after a preemption, it finds its own blocks
            sequence.num_cached_tokens = sequence.num_computed_tokens
        new_blocks += allocated
        return sequence

    def _cache_full_blocks(self, sequence: Sequence, start: int) -> None:
        """Add the blocks that became full since token `start` to the prefix cache."""
        block_size = self.config.block_size
        num_full = sequence.num_computed_tokens // block_size
        hashes = sequence.get_block_hashes(num_full, block_size)
        for index in range(start // block_size, num_full):
            self.pool.cache(sequence.block_table[index], hashes[index])

    def _count_blocks(self, sequence: Sequence) -> int:
        """The number of blocks that all tokens of `sequence` need."""
        return math.ceil(len(sequence.token_ids) / self.config.block_size)

    def _free(self, sequence: Sequence) -> None:
        """Release the blocks of `sequence`. Those in the prefix cache stay there until they are evicted."""
        self.pool.release(sequence.block_table)
        sequence.block_table = []
        sequence.num_computed_tokens = 0
