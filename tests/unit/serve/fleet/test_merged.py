"""Merged models follow their stages: served version, logged errors and retry backoff."""

from __future__ import annotations

import threading
from collections.abc import Callable
from itertools import pairwise
from typing import Any

import pytest

from lmray.errors import ArtifactError
from lmray.job import ServeJob
from lmray.serve.fleet import merged as module
from lmray.serve.fleet.merged import MergedModelUpdater
from lmray.testing.waiting import wait_until
from tests.unit.serve.deployments import FakeDeployments, merged_version, merging_job, started


class Following:
    """The merged model `fn` of a running endpoint, with a scripted stage and merge."""

    def __init__(self, job: ServeJob, monkeypatch: pytest.MonkeyPatch):
        self.deployments, self.time, self.ends = FakeDeployments(), 0.0, threading.Event()
        self.stage: str | Exception = "fn@1"
        self.merge: Callable[[str], Any] = merged_version
        self.rollout = started(job, self.deployments)
        self.models = MergedModelUpdater(self.rollout, self.ends, clock=lambda: self.time)
        monkeypatch.setattr(module, "find_merged_source", self._source)
        monkeypatch.setattr(module, "plan_merged_model", lambda served, plan: self.merge(self._source(served, plan)))

    def _source(self, served: Any, plan: Any) -> str:
        if isinstance(self.stage, Exception):
            raise self.stage
        return self.stage

    def look(self, *, times: int = 1) -> list[str]:
        """The deployments that `times` polls make."""
        self.deployments.done.clear()
        for _ in range(times):
            self.models.poll()
        return list(self.deployments.done)


@pytest.fixture
def fn(tmp_path, monkeypatch) -> Following:
    return Following(merging_job(str(tmp_path)), monkeypatch)


def failing(error: Exception) -> Callable[[str], Any]:
    def fail(source: str) -> Any:
        raise error

    return fail


def test_promotion_is_deployed_once(fn):
    assert fn.look() == []
    fn.stage = "fn@2"
    assert fn.look(times=3) == ["fn@2"]


def test_merge_failure_is_logged_once_and_the_next_version_is_served(fn, caplog):
    fn.stage, fn.merge = "fn@2", failing(ValueError("NaNs detected"))
    assert fn.look(times=3) == []
    assert [one.getMessage() for one in caplog.records] == ["merged model `fn` was not updated: NaNs detected"]
    fn.stage, fn.merge = "fn@3", merged_version
    assert fn.look() == ["fn@3"]


def test_os_error_is_retried_at_each_poll_and_logged_once(fn, caplog):
    fn.stage, fn.merge = "fn@2", failing(OSError("disk full"))
    assert fn.look(times=3) == []
    fn.merge = merged_version
    assert fn.look() == ["fn@2"], "disks are emptied"
    assert [one.getMessage() for one in caplog.records] == ["merged model `fn` was not updated: disk full"]


def test_failed_version_is_retried_with_capped_backoff(fn):
    tries: list[float] = []

    def refuse(source: str) -> Any:
        tries.append(fn.time)
        raise ArtifactError("adapter", "no room at the moment")

    fn.stage, fn.merge = "fn@2", refuse
    for fn.time in range(0, 20_000, 10):
        fn.look()
    waits = [after - before for before, after in pairwise(tries)]
    assert waits[:6] == [60, 120, 240, 480, 960, 1920] and waits[6:] == [3600] * 4
    fn.merge, fn.time = merged_version, fn.time + 3600
    assert fn.look() == ["fn@2"]


def test_failed_version_is_retried_after_the_stage_has_moved(fn):
    fn.stage, fn.merge = "fn@2", failing(ArtifactError("adapter", "cannot be merged"))
    fn.look()
    fn.stage, fn.merge = "fn@1", merged_version
    assert fn.look() == []
    fn.stage = "fn@2"
    assert fn.look() == ["fn@2"]


def test_empty_stage_is_logged_once_and_polled_again(fn, caplog):
    fn.stage = ArtifactError("artifact `fn`", "has nothing in production")
    assert fn.look(times=20) == [] and not fn.models.failed
    fn.stage = "fn@2"
    assert fn.look() == ["fn@2"]
    assert len([one for one in caplog.records if "has nothing" in one.getMessage()]) == 1


def test_version_that_fails_to_start_is_rolled_back_and_not_retried(fn):
    fn.deployments.fails = {"fn@2"}
    fn.stage = "fn@2"
    assert fn.look() == ["fn@2", "fn@1"]
    fn.time = 1e9
    assert fn.look() == [], "each try might cost the replicas that run"


def test_lost_model_recovers_with_its_stage_without_affecting_others(fn):
    fn.deployments.fails = {"fn@1", "fn@2"}
    fn.stage = "fn@2"
    assert fn.look() == ["fn@2", "fn@1"]
    fn.stage, fn.deployments.fails = "fn@1", set()
    assert fn.look() == ["fn@1, lost 1"], "Ray Serve does not try the same a second time"


def test_transient_store_error_keeps_the_failure_record(fn):
    fn.deployments.fails = {"fn@2"}
    fn.stage = "fn@2"
    fn.look()
    refused, fn.stage = dict(fn.models.failed), OSError(5, "Input/output error")
    fn.look()
    assert fn.models.failed == refused != {}


def test_polls_until_the_endpoint_stops(fn, monkeypatch):
    monkeypatch.setattr(module, "POLL_INTERVAL_S", 0.001)
    fn.stage = "fn@2"
    fn.models.start()
    fn.models.start()
    wait_until(lambda: fn.deployments.done, "the promoted version")
    fn.ends.set()
    fn.models._thread.join(60)
    assert not fn.models._thread.is_alive() and fn.deployments.done == ["fn@2"]
