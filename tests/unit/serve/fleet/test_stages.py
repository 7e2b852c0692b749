"""Models follow their stages: served version, reported errors and retry backoff."""

from __future__ import annotations

import threading
from collections.abc import Callable
from itertools import pairwise
from typing import Any

import pytest

from lmray.errors import ArtifactError
from lmray.job import ServeJob
from lmray.serve.fleet import stages as module
from lmray.serve.fleet.stages import StageFollower
from lmray.testing.waiting import wait_until
from tests.unit.serve.deployments import FakeDeployments, merging_job, promote, started
from tests.unit.serve.stores import SmallStore


class Following:
    """A running endpoint with a scripted stage and merge."""

    def __init__(self, job: ServeJob, monkeypatch: pytest.MonkeyPatch):
        self.deployments, self.time, self.ends = FakeDeployments(), 0.0, threading.Event()
        self.stage: str | Exception = "fn@1"
        self.merge: Callable[[str], Any] = succeed
        self.rollout = started(job, self.deployments)
        self.models = StageFollower(self.rollout, self.ends, plan=self._plan, clock=lambda: self.time)
        monkeypatch.setattr(module, "read_source", self._source)

    def _source(self, followed: Any, location: str) -> str:
        if isinstance(self.stage, Exception):
            raise self.stage
        return self.stage

    def _plan(self, job: ServeJob, running: Any, name: str, source: str) -> Any:
        self.merge(source)
        return promote(job, running, name, source)

    def look(self, *, times: int = 1) -> list[str]:
        """The replicas that `times` polls deploy."""
        self.deployments.done.clear()
        for _ in range(times):
            self.models.poll()
        return [what for what in self.deployments.done if not what.startswith(("gateway", "remove"))]


@pytest.fixture
def fn(tmp_path, monkeypatch) -> Following:
    return Following(merging_job(str(tmp_path)), monkeypatch)


def succeed(source: str) -> None:
    pass


def failing(error: Exception) -> Callable[[str], Any]:
    def fail(source: str) -> Any:
        raise error

    return fail


def test_promotion_is_deployed_once_with_new_gateways(fn):
    assert fn.look() == []
    fn.stage = "fn@2"
    fn.look(times=3)
    assert fn.deployments.done == ["fn@2", "gateway@64", "remove fn@1 on tiny"]


@pytest.mark.parametrize("error", [ValueError("NaNs detected"), OSError("disk full")])
def test_merge_failure_is_tried_and_logged_once_and_the_next_version_is_served(fn, caplog, error):
    tries = []
    fn.stage, fn.merge = "fn@2", lambda source: tries.append(source) or failing(error)(source)
    assert fn.look(times=3) == [] and tries == ["fn@2"]
    [logged] = caplog.messages
    assert all(part in logged and part in fn.models.errors["fn"] for part in ("keeps fn@1", "fn@2", str(error)))
    fn.stage, fn.merge = "fn@3", succeed
    assert fn.look() == ["fn@3"] and fn.models.errors == {}


def test_base_model_is_tried_again_once_its_adapter_is_promoted_too(tmp_path, monkeypatch):
    small = SmallStore(tmp_path)
    small.keep("faq", stage="production")
    adapters = [{"artifact": "faq", "stage": "production"}]
    job = merging_job(small.store.location).changed({"model.source": "artifact:m@production", "adapters": adapters})
    base = Following(job, monkeypatch)
    base.stage, base.merge = "m@2", failing(ArtifactError("faq", "was trained on m@1"))
    base.look()
    base.merge = succeed
    assert base.look() == []
    small.keep("faq", "2", stage="production")
    assert base.look() == ["m@2"]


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
    fn.merge, fn.time = succeed, fn.time + 3600
    assert fn.look() == ["fn@2"]


def test_failed_version_is_retried_after_the_stage_has_moved(fn):
    fn.stage, fn.merge = "fn@2", failing(ArtifactError("adapter", "cannot be merged"))
    fn.look()
    fn.stage, fn.merge = "fn@1", succeed
    assert fn.look() == []
    fn.stage = "fn@2"
    assert fn.look() == ["fn@2"]


def test_empty_stage_is_logged_once_and_polled_again(fn, caplog):
    fn.stage = ArtifactError("artifact `fn`", "has nothing in production")
    assert fn.look(times=20) == [] and not fn.models.failed
    fn.stage = "fn@2"
    assert fn.look() == ["fn@2"]
    assert len([one for one in caplog.records if "has nothing" in one.getMessage()]) == 1


def test_version_that_fails_to_start_is_removed_and_retried_only_after_an_update(fn):
    fn.deployments.fails = {"fn@2"}
    fn.stage = "fn@2"
    fn.look()
    assert fn.deployments.done == ["fn@2", "remove fn@2 on tiny"], "what serves is not touched"
    fn.time = 1e9
    assert fn.look() == [] and "fn@2 is broken" in fn.models.errors["fn"]
    fn.models.forget_failures()
    assert fn.look() == ["fn@2"]


def test_lost_model_recovers_with_its_stage_without_affecting_others(fn):
    fn.deployments.fails, fn.deployments.is_full = {"fn@1", "fn@2"}, True
    fn.stage = "fn@2"
    assert fn.look() == ["fn@2", "fn@1"] and fn.models.errors["fn"].startswith("is down")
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
    wait_until(lambda: "gateway@64" in fn.deployments.done, "the promoted version")
    fn.ends.set()
    fn.models._thread.join(60)
    assert not fn.models._thread.is_alive() and fn.deployments.done.count("fn@2") == 1
