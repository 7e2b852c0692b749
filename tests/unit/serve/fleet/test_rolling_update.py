"""Rolling updates: order of deployments and rollback."""

from __future__ import annotations

import pytest

from lmray.errors import RemoteError
from lmray.job import ServeJob
from lmray.serve.fleet.rolling_update import RollingUpdater
from tests.unit.serve.deployments import FakeDeployments, merged_version, merging_job, serving_of, started


@pytest.fixture
def job(tmp_path) -> ServeJob:
    return merging_job(str(tmp_path))


@pytest.fixture
def deployments() -> FakeDeployments:
    return FakeDeployments()


def test_merged_models_start_before_the_gateway(deployments, job):
    RollingUpdater(deployments, serving_of(job), ended=lambda: False).start()
    assert deployments.done == ["fn@1", "gateway@64"]


def test_start_failure_reports_its_cause(deployments, job):
    deployments.fails = {"gateway@64"}
    with pytest.raises(RemoteError, match=r"endpoint `endpoint`: did not start: gateway@64 is broken"):
        RollingUpdater(deployments, serving_of(job), ended=lambda: False).start()


def test_failed_update_rolls_everything_back(deployments, job):
    rollout = started(job, deployments)
    running = rollout.serving
    rollout.replace(running, "fn", merged_version("fn@2"))
    deployments.done.clear()
    deployments.fails = {"gateway@32"}
    other = job.changed({"engine.max_length": 32, "adapters": [{"artifact": "other", "merged": True}]})
    with pytest.raises(RemoteError, match=r"gateway@32 is broken$"):
        rollout.update(serving_of(other))
    went = ["remove fn", "other@1", "gateway@32"]
    back = ["remove other", "fn@2", "gateway@64"]
    assert deployments.done == went + back, "what was left out goes first, and what was promoted comes back"
    assert rollout.serving is running


def test_failed_rollback_is_reported_and_counted(deployments, job):
    rollout = started(job, deployments)
    deployments.fails = {"gateway@32", "gateway@64"}
    new = serving_of(job.changed({"engine.max_length": 32}))
    with pytest.raises(RemoteError, match=r"gateway@32 is broken\n.*rollback failed too: .*gateway@64 is"):
        rollout.update(new)
    deployments.fails = set()
    rollout.update(new)
    assert deployments.done[-2:] == ["fn@1", "gateway@32, lost 1"], "Ray Serve does not try the same a second time"


def test_no_rollback_while_the_endpoint_stops(deployments, job):
    rollout = started(job, deployments, ended=True)
    deployments.fails = {"gateway@32"}
    with pytest.raises(RemoteError, match=r"gateway@32 is broken$"):
        rollout.update(serving_of(job.changed({"engine.max_length": 32})))
    rollout.replace(rollout.serving, "fn", merged_version("fn@2"))
    assert deployments.done == ["fn@1", "gateway@32"]


def test_merged_model_is_not_replaced_after_the_endpoint_changed(deployments, job):
    rollout = started(job, deployments)
    before = rollout.serving
    rollout.update(serving_of(job.changed({"engine.max_length": 32})))
    deployments.done.clear()
    rollout.replace(before, "fn", merged_version("fn@2"))
    assert deployments.done == []
