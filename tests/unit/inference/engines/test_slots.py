"""Row assignment of the slot core, without a model."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from lmray.inference.engines._native.slots import RequestState, RowMove, SlotScheduler
from lmray.inference.engines.base import Request, SamplingParams, TokenEvent

STOP = frozenset({2})


def request(name: str, *, max_tokens: int = 8, num_tokens: int = 4, adapter: str | None = None) -> Request:
    return Request(name, (5,) * num_tokens, SamplingParams(max_tokens), adapter)


def names(slots: SlotScheduler) -> list[str]:
    return [row.request.id for row in slots.running]


def test_requests_are_admitted_in_order_and_wait_for_a_free_row():
    slots = SlotScheduler(max_num_seqs=2, max_length=32)
    for name in "abc":
        slots.add(request(name))
    assert [row.request.id for row in iter(slots.admit, None)] == ["a", "b"]
    assert names(slots) == ["a", "b"]
    assert [waiting.id for waiting in slots.waiting] == ["c"]


def test_last_row_fills_the_hole_of_a_finished_one():
    slots = SlotScheduler(max_num_seqs=3, max_length=32)
    for name in "abc":
        slots.add(request(name))
        slots.admit()
    assert slots.release(0) == RowMove(source=2, target=0)
    assert names(slots) == ["c", "b"]
    assert slots.release(1) is None
    assert names(slots) == ["c"]


def test_stop_token_finishes_the_request_and_is_not_sent():
    row = RequestState(request("a"), max_length=32, num_computed_tokens=4)
    assert row.append_token(7, STOP) == TokenEvent("a", 7, None)
    assert row.append_token(2, STOP) == TokenEvent("a", None, "stop")
    assert row.num_generated == 1


def test_request_finishes_at_max_tokens():
    row = RequestState(request("a", max_tokens=2), max_length=32, num_computed_tokens=4)
    assert row.append_token(7, STOP).finish_reason is None
    assert row.append_token(7, STOP) == TokenEvent("a", 7, "length")


def test_request_finishes_at_max_length():
    row = RequestState(request("a", max_tokens=99), max_length=6, num_computed_tokens=4)
    assert row.append_token(7, STOP).finish_reason is None
    row.num_computed_tokens = 5
    assert row.append_token(7, STOP).finish_reason == "length"


def test_equal_seeds_give_equal_samples():
    def draws(seed: int | None) -> list[float]:
        slots = SlotScheduler(max_num_seqs=1, max_length=32)
        slots.add(Request("a", (5,), SamplingParams(8, temperature=1.0, seed=seed)))
        row = slots.admit()
        assert row is not None
        return [row.sampler.random.random() for _ in range(4)]

    assert draws(3) == draws(3)
    assert draws(None) != draws(None)


def test_waiting_requests_can_be_dropped_and_used_adapters_are_tracked():
    slots = SlotScheduler(max_num_seqs=1, max_length=32)
    slots.add(request("a", adapter="x"))
    slots.add(request("b", adapter="y"))
    slots.admit()
    assert slots.adapters_in_use() == {"x", "y"}
    assert slots.drop_waiting("b")
    assert not slots.drop_waiting("a"), "it runs, so it does not wait"
    assert slots.adapters_in_use() == {"x"}
    assert slots.clear() == ["a"]
    assert not slots.has_unfinished_requests


@given(st.lists(st.integers(min_value=-1, max_value=3), max_size=60))
def test_rows_stay_dense_and_nothing_is_lost(steps: list[int]):
    """-1 adds and admits a request; any other number releases that row, if it exists."""
    slots, kept, places = SlotScheduler(max_num_seqs=3, max_length=32), set(), {}
    for number, step in enumerate(steps):
        if step < 0:
            slots.add(request(str(number)))
            kept.add(str(number))
            while (row := slots.admit()) is not None:
                places[row.request.id] = len(slots.running) - 1
        elif step < len(slots.running):
            ended = names(slots)[step]
            move = slots.release(step)
            kept.discard(ended)
            del places[ended]
            if move is not None:
                places[next(name for name, place in places.items() if place == move.source)] = move.target
        assert len(slots.running) <= 3
        assert places == {name: place for place, name in enumerate(names(slots))}
        assert kept == set(names(slots)) | {waiting.id for waiting in slots.waiting}
