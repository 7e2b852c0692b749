"""The autoscaling policy inside Ray Serve's delay logic, on short traces of `lmray bench autoscaling`."""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "benchmarks"))
from autoscaling import TRACES, Simulation, format_row


def simulate(name: str, duration_s: int, **changes):
    return Simulation(replace(TRACES[name], duration_s=duration_s, **changes), seed=0).run()


def test_ramp_loses_no_request():
    counts = simulate("ramp", 300)
    assert counts["served"] == counts["requests"] > 1000


def test_burst_is_refused_rather_than_queued_for_ever():
    counts = simulate("burst", 200, max_replicas=2)
    assert counts["refused"] > 0 and counts["served"] + counts["refused"] == counts["requests"]


def test_queue_from_zero_starts_its_replicas_once():
    counts = simulate("from zero", 900)
    assert (counts["starts"], counts["served"]) == (2, 30)


def test_replica_outlives_the_client_that_asked_for_it():
    counts = simulate("every few minutes", 500, arrivals_s=lambda rng: [100.0, 400.0])
    assert (counts["starts"], counts["served"]) == (1, 1)


def test_row_has_shares_of_all_requests_and_the_spread_of_replica_hours():
    first = {"requests": 10, "served": 6, "on_time": 5, "refused": 4, "wait_s": 28, "replica_s": 3600}
    second = {"requests": 10, "served": 8, "on_time": 5, "replica_s": 7200}
    row = format_row("ramp", "current", [first, second])
    assert row == "| ramp | current | 50.0% | 20.0% | 10.0% | 2.0 | 1.50 (1.00 to 2.00) |"
