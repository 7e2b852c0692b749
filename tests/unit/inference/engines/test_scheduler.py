"""The scheduler, block pool and LoRA slot allocator, without a model."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from lmray.inference.engines._native.blocks import BlockPool, hash_block
from lmray.inference.engines._native.lora_bank import LoraSlotAllocator
from lmray.inference.engines._native.scheduler import (
    ScheduledChunk,
    Scheduler,
    SchedulerConfig,
    SchedulerOutput,
    Sequence,
)
from lmray.inference.engines.base import Request, SamplingParams

SMALL = SchedulerConfig(max_num_seqs=3, max_model_len=12, num_blocks=8, block_size=2, max_prefill_tokens=5)
NO_STOP = frozenset({-1})


def request(name: str, tokens: tuple[int, ...] = (5, 6, 7, 8), max_tokens: int = 4) -> Request:
    return Request(name, tokens, SamplingParams(max_tokens))


def finish(scheduler: Scheduler, plan: SchedulerOutput, token: int = 9) -> list[str]:
    """Simulate a step that samples `token` wherever possible; return the ids of the requests that got one."""
    drawn = []
    for chunk in plan.chunks:
        scheduler.mark_computed(chunk)
        if chunk.is_last:
            drawn.append(chunk.sequence.request.id)
            if chunk.sequence.append_token(token, NO_STOP).finish_reason:
                scheduler.finish(chunk.sequence)
    return drawn


def add_draft(scheduler: Scheduler, chunk: ScheduledChunk, tokens: list[int]) -> ScheduledChunk:
    """`chunk` with as many of `tokens` as draft tokens as fit."""
    if not chunk.is_decode:
        return chunk
    room, _ = scheduler.allocate_lookahead(chunk, len(tokens))
    return replace(chunk, draft_token_ids=tuple(tokens[:room]))


def verify(chunk: ScheduledChunk, tokens: list[int]) -> bool:
    """Sample `tokens` cyclically while they match the draft; return whether the sequence finished."""
    sequence = chunk.sequence
    for index in range(1 + len(chunk.draft_token_ids)):
        token = tokens[index % len(tokens)]
        if sequence.append_token(token, NO_STOP).finish_reason:
            return True
        if chunk.draft_token_ids[index : index + 1] != (token,):
            return False
        sequence.num_computed_tokens += 1
    return False


def spans(plan: SchedulerOutput) -> list[tuple[str, int, int]]:
    return [(chunk.sequence.request.id, chunk.start, chunk.end) for chunk in plan.chunks]


def test_long_prompt_is_prefilled_in_chunks_while_others_decode():
    scheduler = Scheduler(
        SchedulerConfig(max_num_seqs=3, max_model_len=32, num_blocks=32, block_size=4, max_prefill_tokens=5)
    )
    scheduler.add(request("short", (1, 2, 3)))
    scheduler.add(request("long", tuple(range(10, 22))))
    seen = []
    for _ in range(4):
        plan = scheduler.schedule()
        seen.append(spans(plan))
        finish(scheduler, plan)
    assert seen == [
        [("short", 0, 3), ("long", 0, 2)],
        [("short", 3, 4), ("long", 2, 7)],
        [("short", 4, 5), ("long", 7, 12)],
        [("short", 5, 6), ("long", 12, 13)],
    ]


def test_cached_prefix_is_skipped_but_the_last_token_is_computed():
    scheduler = Scheduler(SMALL)
    scheduler.add(request("first", (1, 2, 3, 4)))
    finish(scheduler, scheduler.schedule())
    scheduler.add(request("same", (1, 2, 3, 4)))
    scheduler.add(request("longer", (1, 2, 3, 4, 5)))
    plan = scheduler.schedule()
    assert spans(plan)[1:] == [("same", 2, 4), ("longer", 4, 5)]
    first, same, longer = (sequence.block_table for sequence in scheduler.running)
    assert same[0] == longer[0] == first[0]
    assert same[1] != longer[1] == first[1]
    assert scheduler.num_prefix_hit_tokens == 6


def test_different_cache_salts_share_no_blocks():
    scheduler = Scheduler(SMALL)
    scheduler.add(request("base"), b"")
    finish(scheduler, scheduler.schedule())
    scheduler.add(request("adapter"), b"a")
    assert spans(scheduler.schedule())[1:] == [("adapter", 0, 4)]


def test_generated_tokens_are_cached_for_the_next_turn():
    scheduler = Scheduler(SMALL)
    scheduler.add(request("turn", (1, 2), max_tokens=3))
    while scheduler.running or scheduler.waiting:
        finish(scheduler, scheduler.schedule())
    scheduler.add(request("next", (1, 2, 9, 9, 9, 4)))
    assert spans(scheduler.schedule()) == [("next", 4, 6)]


def test_invalidated_blocks_are_not_matched():
    scheduler = Scheduler(SMALL)
    scheduler.add(request("bad"))
    plan = scheduler.schedule()
    scheduler.mark_computed(plan.chunks[0])
    scheduler.finish(plan.chunks[0].sequence, invalidate=True)
    scheduler.add(request("good"))
    assert spans(scheduler.schedule()) == [("good", 0, 4)]


def test_newest_sequence_is_preempted_and_resumes():
    scheduler = Scheduler(
        SchedulerConfig(max_num_seqs=2, max_model_len=8, num_blocks=5, block_size=2, max_prefill_tokens=8)
    )
    scheduler.add(request("old", (1, 2, 3), max_tokens=5))
    scheduler.add(request("young", (4, 5), max_tokens=5))
    order = []
    while scheduler.running or scheduler.waiting:
        order += finish(scheduler, scheduler.schedule())
    assert scheduler.num_preempted > 0
    assert Counter(order) == {"old": 5, "young": 5}
    assert order.index("young") < 2, "it ran next to the other before it was preempted"
    assert order[-1] == "young"
    assert scheduler.pool.num_free == 5


def start_decoding(
    *, max_tokens: int = 20, num_blocks: int = 8, max_length: int = 12
) -> tuple[Scheduler, ScheduledChunk]:
    """A scheduler with one sequence after a three-token prefill, and that sequence's next decode."""
    scheduler = Scheduler(SchedulerConfig(2, max_length, num_blocks, block_size=2, max_prefill_tokens=8))
    scheduler.add(request("a", (1, 2, 3), max_tokens))
    finish(scheduler, scheduler.schedule())
    [chunk] = scheduler.schedule().chunks
    return scheduler, chunk


def test_draft_tokens_join_the_decode_and_rejected_ones_free_their_blocks():
    scheduler, chunk = start_decoding()
    sequence = chunk.sequence
    assert (chunk.start, chunk.end, len(sequence.block_table), scheduler.pool.num_free) == (3, 4, 2, 6)
    chunk = add_draft(scheduler, chunk, [9, 9, 5, 5, 5])
    assert (chunk.token_ids, chunk.num_logits, chunk.end_with_draft) == ([9, 9, 9, 5, 5, 5], 6, 9)
    assert (len(sequence.block_table), scheduler.pool.num_free) == (5, 3)
    scheduler.mark_computed(chunk)
    assert not verify(chunk, [9])
    scheduler.free_lookahead(chunk)
    assert (sequence.token_ids, sequence.num_computed_tokens) == ([1, 2, 3, 9, 9, 9, 9], 6)
    assert (len(sequence.block_table), scheduler.pool.num_free) == (4, 4)
    assert spans(scheduler.schedule()) == [("a", 6, 7)]
    scheduler.add(request("b", (1, 2, 3, 9, 9, 9, 5, 5)))
    assert spans(scheduler.schedule())[1] == ("b", 6, 8), "blocks of accepted tokens are shared, others are not"


def test_lookahead_never_preempts_or_exceeds_length_limits():
    scheduler, chunk = start_decoding(num_blocks=6)
    other = request("other", (5, 5, 5, 5))
    scheduler.add(other)
    assert len(scheduler.schedule().chunks) == 2
    assert scheduler.pool.num_free == 2
    assert add_draft(scheduler, chunk, [7] * 9).draft_token_ids == (7,) * 4
    assert [sequence.request.id for sequence in scheduler.running] == ["a", "other"]
    assert scheduler.pool.num_free == 0
    for changes in ({"max_tokens": 3}, {"max_length": 6}):
        scheduler, chunk = start_decoding(**changes)
        assert add_draft(scheduler, chunk, [7, 7, 7]).draft_token_ids == (7,)
    scheduler, chunk = start_decoding(max_tokens=2)
    assert add_draft(scheduler, chunk, [7]).draft_token_ids == ()


def test_later_blocks_are_evicted_before_their_prefix():
    pool = BlockPool(3)
    blocks = pool.allocate(3)
    assert blocks is not None
    keys = [hash_block(b"", (1,)), hash_block(b"", (2,)), hash_block(b"", (3,))]
    for block, key in zip(blocks, keys, strict=True):
        pool.cache(block, key)
    pool.release(blocks)
    assert pool.allocate(1) == blocks[2:]
    assert pool.match_prefix(keys) == blocks[:2]
    assert pool.allocate(1) is None


class Scheduling(RuleBasedStateMachine):
    """Requests arrive, are cancelled and finish in any order; some have their blocks invalidated."""

    def __init__(self):
        super().__init__()
        self.scheduler = Scheduler(SMALL)
        self.num_added = 0
        self.asked: dict[str, int] = {}
        self.started: list[str] = []

    @rule(
        prompt=st.lists(st.integers(0, 1), min_size=1, max_size=11),
        max_tokens=st.integers(1, 12),
        cache_salt=st.sampled_from([b"", b"a"]),
    )
    def add(self, prompt, max_tokens, cache_salt):
        self.num_added += 1
        name = str(self.num_added)
        self.scheduler.add(request(name, tuple(prompt), max_tokens), cache_salt)
        self.asked[name] = min(max_tokens, SMALL.max_model_len - len(prompt))

    @rule(
        tokens=st.lists(st.integers(0, 1), min_size=1, max_size=5),
        drafts=st.lists(st.integers(0, 1), max_size=5),
        invalidate=st.integers(0, 9),
    )
    def step(self, tokens, drafts, invalidate):
        before = list(self.scheduler.running)
        plan = self.scheduler.schedule()
        self.check_plan(plan, before)
        running = list(self.scheduler.running)
        chunks = [add_draft(self.scheduler, chunk, drafts) for chunk in plan.chunks]
        assert self.scheduler.running == running, "lookahead never preempts"
        for chunk in chunks:
            self.scheduler.mark_computed(chunk)
        for index, chunk in enumerate(chunks):
            if not chunk.is_last:
                continue
            ends = verify(chunk, tokens)
            self.scheduler.free_lookahead(chunk)
            if invalidate == index:
                self.scheduler.finish(chunk.sequence, invalidate=True)
                del self.asked[chunk.sequence.request.id]
            elif ends:
                assert chunk.sequence.num_generated == self.asked.pop(chunk.sequence.request.id)
                self.scheduler.finish(chunk.sequence)

    def check_plan(self, plan: SchedulerOutput, before: list[Sequence]):
        assert plan.chunks or not (self.scheduler.running or self.scheduler.waiting), "some sequence always advances"
        running = self.scheduler.running
        assert [chunk.sequence for chunk in plan.chunks] == [
            sequence for sequence in running if any(chunk.sequence is sequence for chunk in plan.chunks)
        ]
        prompts = sum(
            chunk.end - chunk.start for chunk in plan.chunks if len(chunk.sequence.token_ids) > chunk.start + 1
        )
        assert prompts <= SMALL.max_prefill_tokens
        assert all(chunk.sequence.num_computed_tokens == chunk.start < chunk.end for chunk in plan.chunks)
        for sequence in running:  # decodes and the oldest sequence always advance
            generates = sequence in before and sequence.num_uncomputed_tokens == 1
            assert not generates or any(chunk.sequence is sequence for chunk in plan.chunks)
        if before:
            assert plan.chunks[0].sequence is before[0]

    @rule(index=st.integers(0, 5))
    def cancel(self, index):
        names = list(self.asked)
        if index < len(names):
            self.scheduler.cancel(names[index])
            del self.asked[names[index]]

    @invariant()
    def requests_stay_in_arrival_order(self):
        names = [sequence.request.id for sequence in (*self.scheduler.running, *self.scheduler.waiting)]
        assert names == sorted(self.asked, key=int)
        assert len(self.scheduler.running) <= SMALL.max_num_seqs

    @invariant()
    def no_block_is_lost_or_owned_twice(self):
        pool = self.scheduler.pool
        held = Counter(block for sequence in self.scheduler.running for block in sequence.block_table)
        assert [held[block] for block in range(pool.num_blocks)] == pool._ref_counts
        assert len(pool._free) == len(set(pool._free))
        parts = [set(pool._free), set(pool._evictable), set(held)]
        assert sum(map(len, parts)) == len(set.union(*parts)) == pool.num_blocks
        assert all(not sequence.block_table for sequence in self.scheduler.waiting)

    @invariant()
    def cached_blocks_match_their_hashes(self):
        pool, size = self.scheduler.pool, SMALL.block_size
        assert {key: block for block, key in pool._hash_by_block.items()} == pool._block_by_hash
        assert set(pool._evictable) <= set(pool._hash_by_block)
        for sequence in self.scheduler.running:
            assert (
                len(set(sequence.block_table)) == len(sequence.block_table) >= -(-sequence.num_computed_tokens // size)
            )
            assert len(sequence.block_table) <= -(-len(sequence.token_ids) // size), (
                "rejected draft tokens freed their blocks"
            )
            key = sequence.cache_salt
            for index, block in enumerate(sequence.block_table[: sequence.num_computed_tokens // size]):
                key = hash_block(key, sequence.token_ids[index * size : (index + 1) * size])
                assert pool._hash_by_block.get(block) in (key, None)
            unread = sequence.block_table[-(-sequence.num_computed_tokens // size) :]
            assert not any(block in pool._hash_by_block for block in unread)

    def teardown(self):
        for _ in range(1000):
            if not (self.scheduler.running or self.scheduler.waiting):
                break
            finish(self.scheduler, self.scheduler.schedule())
        assert self.scheduler.pool.num_free == SMALL.num_blocks


class Ranks(RuleBasedStateMachine):
    """Adapters of different ranks are added and removed."""

    def __init__(self):
        super().__init__()
        self.space, self.ranks = LoraSlotAllocator(), {}

    @rule(name=st.sampled_from("abcdef"), rank=st.integers(1, 9))
    def add(self, name, rank):
        if name not in self.ranks:
            before = self.space.size
            run = self.space.allocate(name, rank)
            self.ranks[name] = rank
            assert len(run) == rank
            assert run.start <= before, "there is no gap before what is taken at the end"

    @rule(name=st.sampled_from("abcdef"))
    def remove(self, name):
        if self.ranks.pop(name, None):
            self.space.free(name)

    @invariant()
    def slots_do_not_overlap(self):
        assert {name: len(self.space[name]) for name in self.space.handles} == self.ranks
        owned = [rank for name in self.ranks for rank in self.space[name]]
        assert len(owned) == len(set(owned))
        assert self.space.size == max(owned, default=-1) + 1


TestScheduling = Scheduling.TestCase
TestScheduling.settings = settings(deadline=None, max_examples=60, stateful_step_count=40)
TestRanks = Ranks.TestCase
TestRanks.settings = settings(deadline=None, max_examples=30)
