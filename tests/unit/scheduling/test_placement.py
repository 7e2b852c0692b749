"""Multi-LoRA and prefix-aware routing with bounded loads."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lmray.scheduling.placement import PREFIX_TOKENS, compute_routing_key, rank_replicas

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


def test_routing_key_is_the_adapter_or_the_salted_prefix():
    system = tuple(range(PREFIX_TOKENS))
    asked = [compute_routing_key(None, (*system, *question), "") for question in ((1,), (2, 3))]
    assert asked[0] == asked[1] != compute_routing_key(None, (*system, 1), "another tenant")
    assert compute_routing_key(None, (*system[:-1], 7), "") != asked[0] and compute_routing_key(
        None, (1,), ""
    ) != compute_routing_key(None, (2,), "")
    assert compute_routing_key(None, (1, 23), "") != compute_routing_key(None, (12, 3), "")
    assert compute_routing_key("helper@1", (1,), "") == compute_routing_key("helper@1", (2,), "another") == "helper@1"


def test_shared_prefix_goes_to_one_replica_until_it_is_overloaded():
    loads = dict.fromkeys("abcd", 0)
    key = compute_routing_key(None, range(1000), "")
    for _ in range(8):
        loads[rank_replicas(key, loads, light=8)[0]] += 1
    assert sorted(loads.values()) == [0, 0, 0, 8]
    for _ in range(56):
        loads[rank_replicas(key, loads, light=8)[0]] += 1
    assert max(loads.values()) <= 1.25 * 64 / 4 + 1 and min(loads.values()) > 0
