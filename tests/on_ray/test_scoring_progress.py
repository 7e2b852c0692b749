"""When a preemptible ending or evaluation has got far enough to be preempted. No Ray runs."""

from __future__ import annotations

import json
from functools import partial
from unittest.mock import Mock

import pytest

from lmray.evaluate.result_cache import ResultCache, result_cache_path
from lmray.launcher.preemption import NoticeInbox
from lmray.on_ray.leasing.job_leases import WorkerLeases, count_scoring_progress
from lmray.scheduling.endpoints import Replica
from lmray.scheduling.queue import ResourceRequest
from lmray.store.metrics.progress_state import PROGRESS_FILE


@pytest.mark.parametrize("was_preempted", [False, True])
def test_after_a_preemption_only_a_finished_pass_ends_the_exemption(tmp_path, monkeypatch, was_preempted):
    for name, value in NoticeInbox(tmp_path / "notice", 0, was_preempted).to_variables().items():
        monkeypatch.setenv(name, value)
    cache = ResultCache(result_cache_path(tmp_path, "tuned"))
    cache.get_or_compute("losses", lambda: [1.0])
    holder = Mock()
    leases = WorkerLeases(partial(count_scoring_progress, tmp_path))
    survey = partial(leases.update, holder, {"group": [Replica(ResourceRequest(1, 1, 1, 1), "node")]}, [])

    survey()
    (tmp_path / PROGRESS_FILE).write_text(json.dumps([{"done": 499}]), encoding="utf-8")
    survey()
    assert holder.mark_working.called != was_preempted

    cache.get_or_compute("completions", lambda: ["a"] * 500)
    survey()
    holder.mark_working.assert_called_once()
