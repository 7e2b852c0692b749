"""Rolling updates: order of deployments, rollback and adoption."""

from __future__ import annotations

import pytest

from lmray.errors import RemoteError
from lmray.job import ServeJob
from lmray.serve.fleet.rolling_update import RollingUpdater
from tests.unit.serve.deployments import FakeDeployments, merging_job, promote, serving_of, started, with_models

OTHER_GATEWAY = {"http.limits.max_messages": 32}
FOUR_REPLICAS = {"autoscaling.min_replicas": 2, "autoscaling.max_replicas": 4}


@pytest.fixture
def job(tmp_path) -> ServeJob:
    return merging_job(str(tmp_path))


@pytest.fixture
def deployments() -> FakeDeployments:
    return FakeDeployments()


def move(rollout: RollingUpdater, name: str, source: str) -> None:
    serving = rollout.serving
    rollout.replace(serving, name, promote(serving.job, serving.plans, name, source))


def test_all_groups_start_at_once(deployments, job):
    deployments.records_waits, serving = True, serving_of(job)
    RollingUpdater(deployments, serving, ended=lambda: False).start()
    assert deployments.done == ["fn@1", "tiny", "gateway@64", "await fn@1", "await tiny", "await gateway@64"]
    assert deployments.saved is serving


def test_start_failure_reports_its_cause_and_saves_nothing_to_adopt(deployments, job):
    deployments.fails = {"gateway@64"}
    with pytest.raises(RemoteError, match=r"endpoint `endpoint`: did not start: gateway@64 is broken"):
        RollingUpdater(deployments, serving_of(job), ended=lambda: False).start()
    assert deployments.saved is None


@pytest.mark.parametrize(
    ("is_full", "order"),
    [
        (False, ["b2", "await b2", "gateway@32", "await gateway@32", "remove b on b1"]),
        (True, ["b2", "gateway@32", "await gateway@32", "remove b on b1", "await b2"]),
    ],
)
def test_other_weights_start_before_the_old_ones_stop_if_they_fit(deployments, job, is_full, order):
    rollout = started(with_models(job, a="a1", b="b1"), deployments)
    deployments.is_full, deployments.records_waits = is_full, True
    deployments.fails = {"a1"}  # broken since, which blocks nothing
    rollout.update(serving_of(with_models(job, a="a1", b="b2").changed(OTHER_GATEWAY)))
    assert deployments.done == order


@pytest.mark.parametrize(
    ("num_spare", "order"),
    [
        (0, ["b2 x4", "b1 x3", "await one b2", "gateway@64", "await gateway@64", "remove b on b1", "await b2"]),
        (1, ["b2 x4", "await one b2", "gateway@64", "await gateway@64", "remove b on b1", "await b2"]),
        (3, ["b2 x4, starting with 3", "await b2", "gateway@64", "await gateway@64", "remove b on b1"]),
    ],
)
def test_gateways_move_only_to_a_running_replica_and_to_as_many_as_fit(deployments, job, num_spare, order):
    rollout = started(with_models(job, b="b1").changed(FOUR_REPLICAS), deployments)
    deployments.is_full, deployments.records_waits = True, True
    deployments.num_spare = num_spare
    deployments.num_replicas["b1"] = 4
    move(rollout, "b", "b2")
    assert deployments.done == order


def test_version_that_does_not_start_on_a_full_cluster_gives_the_spared_replica_back(deployments, job):
    rollout = started(with_models(job, b="b1").changed(FOUR_REPLICAS), deployments)
    deployments.is_full, deployments.fails = True, {"b2"}
    deployments.num_replicas["b1"] = 4
    with pytest.raises(RemoteError, match=r"b2 is broken$"):
        move(rollout, "b", "b2")
    assert deployments.done == ["b2 x4", "b1 x3", "b1 x4", "remove b on b2"]


def test_weights_that_do_not_start_touch_nothing_that_serves(deployments, job):
    rollout = started(with_models(job, a="a1", b="b1"), deployments)
    deployments.fails = {"b2"}
    with pytest.raises(RemoteError, match=r"b2 is broken$"):
        rollout.update(serving_of(with_models(job, a="a1", b="b2").changed(OTHER_GATEWAY)))
    assert deployments.done == ["b2", "remove b on b2"]


def test_failed_update_rolls_everything_back(deployments, job):
    rollout = started(job, deployments)
    move(rollout, "fn", "fn@2")
    running = rollout.serving
    deployments.done.clear()
    deployments.fails, deployments.is_full = {"other@1"}, True
    other = job.changed({**OTHER_GATEWAY, "adapters": [{"artifact": "other", "merged": True}]})
    with pytest.raises(RemoteError, match=r"other@1 is broken$"):
        rollout.update(serving_of(other))
    went = ["other@1", "gateway@32", "remove fn@2 on tiny"]
    back = ["fn@2", "gateway@64", "remove other@1 on tiny"]
    assert deployments.done == went + back, "what was promoted comes back"
    assert rollout.serving is running is deployments.saved


def test_failed_rollback_is_reported_and_counted(deployments, job):
    rollout = started(job, deployments)
    deployments.fails = {"gateway@32", "gateway@64"}
    new = serving_of(job.changed(OTHER_GATEWAY))
    with pytest.raises(RemoteError, match=r"gateway@32 is broken\n.*rollback failed too: .*gateway@64 is"):
        rollout.update(new)
    deployments.fails = set()
    rollout.update(new)
    assert deployments.done[-1] == "gateway@32, lost 1", "Ray Serve does not try the same a second time"


def test_no_rollback_while_the_endpoint_stops(deployments, job):
    rollout = started(job, deployments, ended=True)
    deployments.fails = {"gateway@32"}
    with pytest.raises(RemoteError, match=r"gateway@32 is broken$"):
        rollout.update(serving_of(job.changed(OTHER_GATEWAY)))
    move(rollout, "fn", "fn@2")
    assert deployments.done == ["gateway@32"]


def test_merged_model_is_not_replaced_after_the_endpoint_changed(deployments, job):
    rollout = started(job, deployments)
    before = rollout.serving
    rollout.update(serving_of(job.changed(OTHER_GATEWAY)))
    deployments.done.clear()
    rollout.replace(before, "fn", promote(job, before.plans, "fn", "fn@2"))
    assert deployments.done == []


def test_adoption_only_rolls_back_an_interrupted_update(deployments, job):
    serving = started(with_models(job, a="a1"), deployments).serving
    RollingUpdater(deployments, serving, ended=lambda: False).adopt()
    assert deployments.done == []
    interrupted = serving_of(with_models(job, a="a2").changed(OTHER_GATEWAY))
    for group in (*interrupted.list_groups(), None):
        deployments.put(interrupted, group)
    RollingUpdater(deployments, serving, ended=lambda: False).adopt()
    assert deployments.done == ["a2", "gateway@32", "gateway@64", "remove a on a2"]
