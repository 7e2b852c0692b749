"""Restarts of a model on which Ray Serve has given up."""

from __future__ import annotations

import threading

import pytest

from lmray.errors import RemoteError
from lmray.serve.fleet.restarts import ModelRestarter
from tests.unit.serve.deployments import FakeDeployments, merging_job, serving_of, started


def test_model_is_deployed_anew_at_doubling_intervals(tmp_path):
    deployments = FakeDeployments()
    rollout = started(merging_job(str(tmp_path)), deployments)
    now_s = 0
    restarter = ModelRestarter(rollout, threading.Event(), clock=lambda: now_s)
    restarter.poll()
    assert deployments.done == []

    deployments.given_up = {"base"}
    restarted_s = {}
    while now_s < 300:
        restarter.poll()
        restarted_s.setdefault(deployments.done[-1], now_s)
        now_s += 15
    assert restarted_s == {"tiny, lost 1": 0, "tiny, lost 2": 30, "tiny, lost 3": 90, "tiny, lost 4": 210}


def test_model_that_an_update_left_down_waits_for_the_next_update(tmp_path):
    job = merging_job(str(tmp_path))
    deployments = FakeDeployments()
    rollout = started(job, deployments)
    deployments.fails = {"tiny"}
    with pytest.raises(RemoteError, match="the rollback failed too"):
        rollout.update(serving_of(job.changed({"autoscaling.max_replicas": 2})))

    deployments.given_up = {"base"}
    assert not rollout.restart_if_given_up("base")
