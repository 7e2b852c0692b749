"""What an endpoint starts while it changes, in which order, and what it goes back to where that fails."""

from __future__ import annotations

import pytest

from lmray.errors import RemoteError
from lmray.job import ServeJob
from lmray.serve.fleet.rolling_update import Rollout
from tests.unit.serve.rollouts import FakeDeployments, merged_version, merging_job, serving_of, started


@pytest.fixture
def job(tmp_path) -> ServeJob:
    return merging_job(str(tmp_path))


@pytest.fixture
def deployments() -> FakeDeployments:
    return FakeDeployments()


def test_merged_models_start_before_the_gateway_that_asks_them(deployments, job):
    Rollout(deployments, serving_of(job), ended=lambda: False).start()
    assert deployments.done == ["fn@1", "gateway@64"]


def test_an_endpoint_that_does_not_start_says_why(deployments, job):
    deployments.fails = {"gateway@64"}
    with pytest.raises(RemoteError, match=r"endpoint `endpoint`: did not start: gateway@64 is broken"):
        Rollout(deployments, serving_of(job), ended=lambda: False).start()


def test_an_update_that_does_not_start_goes_back_to_all_that_ran(deployments, job):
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


def test_an_update_says_where_what_ran_does_not_come_back_and_counts_it(deployments, job):
    rollout = started(job, deployments)
    deployments.fails = {"gateway@32", "gateway@64"}
    new = serving_of(job.changed({"engine.max_length": 32}))
    with pytest.raises(RemoteError, match=r"gateway@32 is broken\nand what ran does not start again: .*gateway@64 is"):
        rollout.update(new)
    deployments.fails = set()
    rollout.update(new)
    assert deployments.done[-2:] == ["fn@1", "gateway@32, lost 1"], "Ray Serve does not try the same a second time"


def test_nothing_comes_back_in_an_endpoint_that_is_to_end(deployments, job):
    rollout = started(job, deployments, ended=True)
    deployments.fails = {"gateway@32"}
    with pytest.raises(RemoteError, match=r"gateway@32 is broken$"):
        rollout.update(serving_of(job.changed({"engine.max_length": 32})))
    rollout.replace(rollout.serving, "fn", merged_version("fn@2"))
    assert deployments.done == ["fn@1", "gateway@32"]


def test_a_merged_model_of_an_endpoint_that_has_changed_meanwhile_is_left_alone(deployments, job):
    rollout = started(job, deployments)
    before = rollout.serving
    rollout.update(serving_of(job.changed({"engine.max_length": 32})))
    deployments.done.clear()
    rollout.replace(before, "fn", merged_version("fn@2"))
    assert deployments.done == []
