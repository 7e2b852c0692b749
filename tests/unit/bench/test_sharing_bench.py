"""Admission, borrowing and preemption together, in ten minutes of `lmray bench sharing`."""

from __future__ import annotations

import itertools
import sys
from dataclasses import replace
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "benchmarks"))
import sharing


@pytest.mark.parametrize("is_preemptible", [False, True])
def test_endpoint_wakes_on_a_full_cluster_only_if_a_job_gives_way(monkeypatch, is_preemptible):
    def draw_jobs(arm, rng):
        request = replace(sharing.ONE_GPU, workers=8, max_workers=8, is_preemptible=is_preemptible)
        for id in map(str, itertools.count()):
            yield sharing.Job(sharing.QueuedJob(id, request), 8, [sharing.Run(id, left_s=3600)])

    trace = sharing.Trace(600, arrivals_s=lambda rng: [350.0] * 5, preset="cheap", min_replicas=0)
    monkeypatch.setattr(sharing, "draw_traces", lambda day_s, rng: {"tool": trace})
    monkeypatch.setattr(sharing, "draw_jobs", draw_jobs)
    counts = sharing.Day(sharing.Arm(borrows=True, is_preemptible=is_preemptible), 600, seed=0).run()

    assert (counts["preemptions"], counts["served"]) == ((1, 5) if is_preemptible else (0, 0))
    assert counts["lost"] < 8 * sharing.LOAD_S
