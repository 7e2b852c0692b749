"""Load statistics of a replica."""

from __future__ import annotations

from contextlib import ExitStack

from lmray.serve.replica.load import RECENT_S, ReplicaLoad


def test_prompts_wait_until_their_first_token():
    now = 0.0
    demand = ReplicaLoad(lambda: now)
    assert set(demand.report().values()) == {0.0}
    with ExitStack() as running:
        one, two, _ = (running.enter_context(demand.track_request(tokens)) for tokens in (100, 300, 50))
        now = 1.0
        one()
        one()
        assert demand.report(0.25) == {
            "requests": 3.0,
            "finished_per_s": 0.0,
            "decoding": 1.0,
            "kv_cache_usage": 0.25,
            "waiting_tokens": 50.0,
            "tokens_per_s": 100.0,
            "tokens_per_request": 100.0,
            "first_token_s": 1.0,
        }
        now = 4.0
        assert demand.report()["first_token_s"] == 4.0, "a wait that goes on shows"
        two()
        report = demand.report()
        assert (report["tokens_per_s"], report["first_token_s"]) == (100.0, 0.5)
    now = 8.0
    assert demand.report()["finished_per_s"] == 2 / 4, "the third left without a token"


def test_own_prefill_is_no_wait():
    now = 0.0
    demand = ReplicaLoad(lambda: now)
    with demand.track_request(12_000) as on_token:
        now = 9.0
        report = demand.report()
        assert (report["waiting_tokens"], report["first_token_s"]) == (0.0, 0.0)
        on_token()
        assert demand.report()["first_token_s"] == 0.0

    with demand.track_request(12_000) as on_token:
        now = 18.0
        on_token(3.0)
        assert demand.report()["first_token_s"] == (0 + 6) / 2, "the engine knows that it waited"


def test_canceled_request_stops_waiting_and_idle_time_does_not_lower_throughput():
    now = 0.0
    demand = ReplicaLoad(lambda: now)
    with demand.track_request(50):
        pass
    assert demand.report()["waiting_tokens"] == 0.0
    for began in (0.0, 10.0):
        now = began
        with demand.track_request(50) as first_token:
            now = began + 0.5
            first_token()
    assert demand.report()["tokens_per_s"] == 100.0
    now += RECENT_S + 1
    assert demand.report()["first_token_s"] == 0.0 and demand.report()["tokens_per_s"] == 100.0


def test_short_requests_count_in_the_time_average():
    now = 0.0
    demand = ReplicaLoad(lambda: now)
    with demand.track_request(50) as first_token:
        first_token()
        now = 0.1
    now = 1.0
    assert demand.report()["requests"] == 0.1
    with demand.track_request(50) as first_token:
        first_token()
        now = 2.0
        assert demand.report()["requests"] == 1.0, "it continues after its first token"
    now = 3.0
    assert demand.report()["requests"] == 0.0


def test_joined_request_weighs_as_its_members():
    now = 0.0
    demand = ReplicaLoad(lambda: now)
    with demand.track_request(80, weight=8) as on_token:
        now = 1.0
        report = demand.report()
        assert (report["requests"], report["decoding"]) == (8.0, 0.0)
        on_token()
    now = 2.0
    report = demand.report()
    assert (report["requests"], report["decoding"], report["finished_per_s"]) == (0.0, 0.0, 8.0)
