"""The scheduler: continuous batching with chunked prefill, prefix caching and preemption; bookkeeping only, no tensors.

In each step, every running sequence past its prompt decodes one token, and prefill chunks share the step up to a token
budget (Agrawal et al., "Sarathi-Serve", arXiv 2403.02310, section 4). Requests are admitted first come, first served.
When KV cache blocks run out, the newest running sequence is preempted and later recomputed. With speculative decoding,
a decode also carries draft tokens for the target model to verify.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from lmray.engines._native.blocks import BlockPool, block_key
from lmray.engines._native.slots import Row
from lmray.engines._native.speculation_cost import Chance
from lmray.engines.base import Request, TokenEvent, TokenLogprob


@dataclass(eq=False)
class Sequence(Row):
    """A request in the scheduler. From `RequestState` it has `request`, `num_computed_tokens` (the leading `token_ids`
    whose keys and values are in the KV cache), `num_generated` and `wants_prompt_logprobs`."""

    root: bytes = b""
    """Seed of the block hashes (adapter and tenant). Sequences with different salts share no prefix cache blocks."""
    tokens: list[int] = field(default_factory=list)
    """The prompt, followed by the generated tokens."""
    blocks: list[int] = field(default_factory=list)
    keys: list[bytes] = field(default_factory=list)
    chance: Chance = field(default_factory=Chance)
    """Running acceptance rate of this sequence's draft tokens."""

    @property
    def num_unread(self) -> int:
        return len(self.tokens) - self.length

    def take(self, token_id: int, stop_token_ids: frozenset[int], logprob: TokenLogprob | None = None) -> TokenEvent:
        event = super().take(token_id, stop_token_ids, logprob)
        if event.token_id is not None:
            self.tokens.append(token_id)
        return event

    def first_keys(self, count: int, block_size: int) -> list[bytes]:
        """Prefix cache hashes of the first `count` blocks, which must be full."""
        for index in range(len(self.keys), count):
            parent = self.keys[-1] if self.keys else self.root
            self.keys.append(block_key(parent, self.tokens[index * block_size : (index + 1) * block_size]))
        return self.keys[:count]


@dataclass(frozen=True)
class Chunk:
    """Tokens `start` to `end` of a sequence in one step: a prefill chunk, or a decode with any draft tokens."""

    sequence: Sequence
    start: int
    end: int
    proposed: tuple[int, ...] = ()

    @property
    def tokens(self) -> list[int]:
        return [*self.sequence.tokens[self.start : self.end], *self.proposed]

    @property
    def stop(self) -> int:
        return self.end + len(self.proposed)

    @property
    def is_last(self) -> bool:
        """Whether the chunk reaches the end of the sequence, so that the next token can be sampled."""
        return self.end == len(self.sequence.tokens)

    @property
    def generates(self) -> bool:
        """Whether the chunk is a one-token decode, to which draft tokens may be added."""
        return self.is_last and self.end - self.start == 1 and not self.sequence.tells_prompt

    @property
    def num_logits(self) -> int:
        """Number of trailing tokens whose logits are needed."""
        if self.sequence.tells_prompt:
            return self.end - self.start
        return 1 + len(self.proposed) if self.is_last else 0


@dataclass(frozen=True)
class StepPlan:
    """The work of one step."""

    chunks: tuple[Chunk, ...]
    fresh: tuple[int, ...]
    """Blocks allocated for this step; their contents are uninitialized."""


@dataclass(frozen=True)
class Limits:
    """Limits of the scheduler and size of the KV cache."""

    max_rows: int
    """Maximum number of running sequences."""
    max_length: int
    """Maximum tokens per sequence, prompt included."""
    num_blocks: int
    block_size: int
    max_prefill_tokens: int
    """Prefill token budget per step. Like vLLM's `max_num_batched_tokens`, except that decodes do not count."""


class Scheduler:
    """The waiting and running queues and their KV cache blocks. The cache must fit one sequence of `max_model_len`."""

    def __init__(self, limits: Limits):
        assert limits.num_blocks * limits.block_size >= limits.max_length
        self.limits = limits
        self.pool = BlockPool(limits.num_blocks)
        self.running: list[Sequence] = []
        """In order of arrival."""
        self.waiting: deque[Sequence] = deque()
        self.num_preempted = 0
        self.num_hit_tokens = 0
        """Tokens whose prefill was skipped thanks to the prefix cache."""

    def add(self, request: Request, root: bytes = b"") -> None:
        self.waiting.append(Sequence(request, self.limits.max_length, root=root, tokens=list(request.prompt_ids)))

    def plan(self) -> StepPlan:
        """Schedule running sequences, then admit waiting ones. Report each computed chunk with `mark_computed`."""
        chunks: list[Chunk] = []
        new_blocks: list[int] = []
        budget = self.limits.max_prefill_tokens
        index = 0
        while index < len(self.running):  # preemption shortens the list from its end
            sequence = self.running[index]
            self._allocate_or_preempt(sequence, new_blocks)
            if index == len(self.running):  # the sequence itself was preempted
                break
            index += 1
            if sequence.num_unread == 1:  # decode
                chunks.append(Chunk(sequence, sequence.length, sequence.length + 1))
            elif count := min(sequence.num_unread, budget):  # chunked prefill
                budget -= count
                chunks.append(Chunk(sequence, sequence.length, sequence.length + count))
        while budget > 0 and (admitted := self._admit(new_blocks)) is not None:
            count = min(admitted.num_unread, budget)
            budget -= count
            chunks.append(Chunk(admitted, admitted.length, admitted.length + count))
        return StepPlan(tuple(chunks), tuple(new_blocks))

    def done(self, chunk: Chunk) -> None:
        """Record that the keys and values of `chunk` are in the KV cache."""
        chunk.sequence.length = chunk.end
        self._cache_full_blocks(chunk.sequence, chunk.start)

    def make_room(self, chunk: Chunk, count: int) -> tuple[int, list[int]]:
        """Allocate lookahead slots for up to `count` draft tokens after `chunk`; return how many fit, and the new
        blocks. Never preempts. `free_lookahead` releases the blocks that turn out unneeded."""
        sequence, size = chunk.sequence, self.limits.block_size
        sampling = sequence.request.sampling
        remaining = sampling.max_tokens - sequence.num_generated, self.limits.max_length - len(sequence.tokens)
        count = max(0, min(count, *(limit - 1 for limit in remaining)))
        missing = max(0, -(-(len(sequence.tokens) + count) // size) - len(sequence.blocks))
        new_blocks = self.pool.take(min(missing, self.pool.num_free)) or []
        sequence.blocks += new_blocks
        return min(count, len(sequence.blocks) * size - len(sequence.tokens)), new_blocks

    def settle(self, chunk: Chunk) -> None:
        """After verification, cache the blocks that accepted draft tokens filled and free those of rejected ones."""
        sequence, needed = chunk.sequence, self._count_blocks(chunk.sequence)
        self._cache_full_blocks(sequence, chunk.end)
        self.pool.release(sequence.blocks[needed:])
        del sequence.blocks[needed:]

    def end(self, sequence: Sequence, *, spoiled: bool = False) -> None:
        """Free a finished sequence. `invalidate` also removes its blocks from the prefix cache, as after NaN logits."""
        self.running.remove(sequence)
        if spoiled:
            self.pool.forget(sequence.blocks)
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
        while (missing := self._count_blocks(sequence) - len(sequence.blocks)) > 0:
            if (allocated := self.pool.take(missing)) is not None:
                sequence.blocks += allocated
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
        if not self.waiting or len(self.running) >= self.limits.max_rows:
            return None
        sequence, size = self.waiting[0], self.limits.block_size
        # Tokens whose logits are needed cannot come from the prefix cache: the last, or all for prompt logprobs.
        max_cached = 0 if sequence.tells_prompt else (len(sequence.tokens) - 1) // size
        cached = self.pool.find(sequence.first_keys(max_cached, size))
        missing = self._count_blocks(sequence) - len(cached)
        allocated = self.pool.take(missing) if self.pool.num_free >= missing + len(self.running) else None
        if allocated is None:
            self.pool.release(cached)
            return None
        self.running.append(self.waiting.popleft())
        sequence.start()
        sequence.blocks, sequence.length = cached + allocated, len(cached) * size
        self.num_hit_tokens += sequence.length
        new_blocks += allocated
        return sequence

    def _cache_full_blocks(self, sequence: Sequence, start: int) -> None:
        """Add the blocks that became full since token `start` to the prefix cache."""
        size = self.limits.block_size
        num_full = sequence.length // size
        hashes = sequence.first_keys(num_full, size)
        for index in range(start // size, num_full):
            self.pool.keep(sequence.blocks[index], hashes[index])

    def _count_blocks(self, sequence: Sequence) -> int:
        return -(-len(sequence.tokens) // self.limits.block_size)

    def _free(self, sequence: Sequence) -> None:
        self.pool.release(sequence.blocks)
        sequence.blocks, sequence.length = [], 0
