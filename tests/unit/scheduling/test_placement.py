"""Multi-LoRA and prefix-aware routing with bounded loads."""

from __future__ import annotations

import heapq
import random
from collections import Counter, defaultdict
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lmray.scheduling.placement import PREFIX_TOKENS, ReplicaRanker, compute_routing_key, rank_replicas

LOADS = st.dictionaries(st.text(min_size=1, max_size=4), st.integers(0, 50), min_size=1, max_size=8)


@given(st.text(), LOADS)
def test_every_replica_is_tried_once_and_the_first_is_not_overloaded(key, loads):
    order = rank_replicas(key, loads)
    assert sorted(order) == sorted(loads)
    assert loads[order[0]] <= 1.25 * (sum(loads.values()) + 1) / len(loads)


@given(st.text(), st.sets(st.text(min_size=1, max_size=4), min_size=2, max_size=8), st.data())
def test_removing_a_replica_moves_only_its_adapters(key, replicas, data):
    idle = dict.fromkeys(replicas, 0)
    before = rank_replicas(key, idle)
    gone = data.draw(st.sampled_from(sorted(replicas)))
    del idle[gone]
    assert rank_replicas(key, idle) == [replica for replica in before if replica != gone]


def test_adapters_spread_over_the_replicas():
    idle = dict.fromkeys("abcd", 0)
    firsts = Counter(rank_replicas(f"adapter-{index}", idle)[0] for index in range(1000))
    assert min(firsts.values()) > 200


def test_a_hot_adapter_uses_as_many_replicas_as_it_needs_and_cold_ones_stay():
    loads = dict.fromkeys("abcd", 0)
    for index in range(64):
        loads[rank_replicas("hot" if index % 5 else f"cold-{index}", loads)[0]] += 1
    assert max(loads.values()) <= 1.25 * 64 / 4 + 1 and min(loads.values()) > 0


@pytest.mark.parametrize(("load", "stays"), [(0, True), (3, True), (4, False)])
def test_adapter_stays_on_a_lightly_loaded_replica(load, stays):
    loads = dict.fromkeys("abcd", 0)
    home = rank_replicas("adapter", loads)[0]
    loads[home] = load
    assert (rank_replicas("adapter", loads, light=4)[0] == home) is stays


def test_overloaded_replicas_rank_by_load():
    assert rank_replicas("key", {"a": 100, "b": 0, "c": 90})[1:] == ["c", "a"]


def test_routing_key_is_the_salted_session_or_else_the_salted_prefix():
    prefix = tuple(range(PREFIX_TOKENS))
    assert compute_routing_key(None, (*prefix, 1), "") == compute_routing_key(None, (*prefix, 2, 3), "")
    assert compute_routing_key("a@1", (1,), "key", "chat") == compute_routing_key("a@1", (2,), "key", "chat")

    different = [
        (None, prefix, ""),
        (None, (*prefix[:-1], 7), ""),
        (None, prefix, "key"),
        ("a@1", prefix, ""),
        (None, (1, 23), ""),
        (None, (12, 3), ""),
        (None, (1,), "key", "chat"),
        (None, (1,), "other key", "chat"),
        (None, (1,), "keych", "at"),
    ]
    assert len({compute_routing_key(*arguments) for arguments in different}) == len(different)


SLOTS = 32


def simulate(make_key: Callable[[int, int], str], num_users: int, num_turns: int = 2000, slots: int = SLOTS):
    """Conversations of six turns on eight replicas, which 400 users keep at 70 % of `SLOTS`. `make_key` takes a
    conversation and its turn. Returns the share of later turns that reach the replica of the turn before, the highest
    load, and the requests of each adapter by replica."""
    rng = random.Random(1)
    ranker = ReplicaRanker(light=slots // 2)
    loads = dict.fromkeys("abcdefgh", 0)
    events = sorted((20 * rng.random(), user, 0, "") for user in range(num_users))
    previous = {}
    returns = []
    peak = 0
    served = defaultdict(Counter)
    while len(returns) < num_turns:
        now_s, conversation, turn, replica = heapq.heappop(events)
        if replica:  # the response ends, and the user thinks
            loads[replica] -= 1
            following = (conversation, turn + 1) if turn < 5 else (conversation + num_users, 0)
            heapq.heappush(events, (now_s + rng.expovariate(1 / 10), *following, ""))
            continue

        key = make_key(conversation, turn)
        replica = next(one for one in ranker.rank(key, loads) if loads[one] < slots)
        if turn:
            returns.append(previous[conversation] == replica)
        previous[conversation] = replica
        loads[replica] += 1
        peak = max(peak, loads[replica])
        served[key.partition("\n")[0]][replica] += 1
        heapq.heappush(events, (now_s + rng.expovariate(1 / 8), conversation, turn, replica))
    return sum(returns) / len(returns), peak, served


@pytest.mark.integration
@pytest.mark.parametrize(("num_users", "slots"), [(50, SLOTS), (400, SLOTS), (400, 1024)])
@pytest.mark.parametrize("adapters", [[None], ["a@1"], [None, "a@1", "b@1"]])
def test_nine_of_ten_turns_return_to_their_replica(adapters, num_users, slots):
    def make_key(conversation: int, turn: int) -> str:
        return compute_routing_key(adapters[conversation % len(adapters)], (), "app", f"chat-{conversation}")

    share, _, _ = simulate(make_key, num_users, num_turns=12 * num_users, slots=slots)
    assert share >= 0.9


@pytest.mark.integration
def test_adapter_with_little_traffic_stays_on_few_replicas_beside_a_hot_one():
    def make_key(conversation: int, turn: int) -> str:
        return compute_routing_key("hot@1" if conversation % 40 else "cold@1", (), "app", f"chat-{conversation}")

    _, _, served = simulate(make_key, 400)
    assert len(served["hot@1"]) == 8
    assert len(served["cold@1"]) <= 3


def test_one_session_for_everybody_cannot_overload_a_replica():
    _, peak, _ = simulate(lambda conversation, turn: compute_routing_key(None, (), "app", "same"), 200, num_turns=500)
    assert peak < SLOTS - 8


@pytest.mark.parametrize("adapter", ["a@1", None], ids=["one adapter", "one session"])
def test_replicas_with_many_slots_share_a_load_that_one_could_hold(adapter):
    ranker = ReplicaRanker(light=1024 // 2)
    loads = dict.fromkeys("abcdefgh", 0)
    for index in range(120):
        key = compute_routing_key(adapter, (), "app", f"chat-{index}" if adapter else "same")
        loads[ranker.rank(key, loads)[0]] += 1
    assert max(loads.values()) <= 19


def test_adapter_returns_to_one_replica_when_its_traffic_ends():
    ranker = ReplicaRanker(light=16)

    def list_firsts(adapter: str, load: int, num_requests: int) -> list[str]:
        keys = (compute_routing_key(adapter, (index,), "") for index in range(num_requests))
        return [ranker.rank(key, dict.fromkeys("abcd", load))[0] for key in keys]

    assert len(set(list_firsts("a@1", 20, 300))) == 4
    assert len(set(list_firsts("a@1", 0, 1500)[-50:])) == 1


def test_shared_prefix_goes_to_one_replica_until_it_is_overloaded():
    loads = dict.fromkeys("abcd", 0)
    key = compute_routing_key(None, range(1000), "")
    for _ in range(8):
        loads[rank_replicas(key, loads, light=8)[0]] += 1
    assert sorted(loads.values()) == [0, 0, 0, 8]
    for _ in range(56):
        loads[rank_replicas(key, loads, light=8)[0]] += 1
    assert max(loads.values()) <= 1.25 * 64 / 4 + 1 and min(loads.values()) > 0
