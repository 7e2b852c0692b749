"""Timing of an endpoint's scheduled evaluations; tests/on_ray runs them on Ray."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial

import pytest

from lmray.config import dump
from lmray.context import Result
from lmray.errors import ConfigError, LmrayError, RemoteError
from lmray.evaluate.recheck import check_regressions, resolve_versions
from lmray.job import EvaluateJob, ServeJob
from lmray.serve.monitoring import schedule as module
from lmray.serve.monitoring.schedule import RETRY_S, EvaluationScheduler
from lmray.serve.prepare import check_evaluations
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.artifacts.evaluations import Evaluations, Scores
from lmray.store.storage.store import open_store
from lmray.testing.waiting import wait_until
from tests.support.serving import prepare_endpoint
from tests.unit.serve.stored_jobs import evaluated_job, keep_version

pytestmark = pytest.mark.integration

HOUR_S = 3600.0


@pytest.fixture
def serving(tmp_path, tiny_data):
    """An endpoint's job with evaluations of these names."""
    return partial(evaluated_job, tmp_path, tiny_data)


class Runs:
    """Fake evaluations that save a result; versions in `worse` regress."""

    def __init__(self) -> None:
        self.jobs: list[EvaluateJob] = []
        self.fails: Exception | None = None
        self.keeps, self.waits = True, False
        self.worse: list[str] = []
        self.update_steps: list[Callable[[], object]] = []
        """Callbacks before and after the next evaluation, last first."""

    def __call__(self, job: EvaluateJob, *, ended: Callable[[], bool]) -> Result:
        assert not ended()
        waits = self.waits  # read before the test is notified
        self.jobs.append(job)
        if self.fails is not None:
            raise self.fails
        if waits:
            wait_until(ended, "the end")
            return Result("stopped", run=job.name)
        if self.update_steps:
            self.update_steps.pop()()
        measured = resolve_versions(job)
        if self.keeps:
            check_regressions(job, {"production": Scores({"eval.loss": 1.0})}, measured, run=job.name)
        if self.update_steps:
            self.update_steps.pop()()
        details = {"worse": self.worse, "versions": measured}
        return Result("failed" if self.worse else "succeeded", run=job.name, details=details)

    @property
    def names(self) -> list[str]:
        return [job.name for job in self.jobs]


@pytest.fixture
def now(monkeypatch) -> list[float]:
    """The fake time."""
    found = [1_000_000.0]
    monkeypatch.setattr("lmray.store.artifacts.evaluations.time.time", lambda: found[0])
    return found


def evaluator(job: ServeJob, runs: Runs, now: list[float]) -> EvaluationScheduler:
    return EvaluationScheduler(lambda: job, threading.Event(), run=runs, clock=lambda: now[0])


def test_evaluation_runs_daily_and_at_once_for_a_new_version(serving, now, tmp_path):
    runs, job = Runs(), serving("nightly", "weekly", evaluate={"tasks": ["loss", "f1"], "base": False})
    one = evaluator(job, runs, now)
    one.poll()
    assert runs.names == ["nightly"], "the other would measure the same"
    now[0] += 23.9 * HOUR_S
    one.poll()
    evaluator(job, runs, now).poll()  # a restarted endpoint
    assert len(runs.names) == 1
    now[0] += 0.1 * HOUR_S
    one.poll()
    assert len(runs.names) == 2
    keep_version(tmp_path, "adapter-0", seed=9)
    one.poll()
    one.poll()
    assert len(runs.names) == 3
    (made,) = {(job.storage, job.resources.cpus_per_worker) for job in runs.jobs}
    assert made == (str(tmp_path / "store"), 1), "in the endpoint's store, on one core"


def test_version_that_returns_to_its_stage_is_evaluated_next(serving, now, tmp_path):
    runs, store = Runs(), open_store(str(tmp_path / "store"))
    one = evaluator(serving("nightly"), runs, now)
    runs.update_steps = [
        lambda: Artifacts(store).rollback("adapter-0", "production"),
        lambda: keep_version(tmp_path, "adapter-0", seed=9),
    ]
    one.poll()
    one.poll()
    one.poll()
    measured = [found.version for found in Evaluations(store).history("adapter-0")]
    assert len(runs.names) == 2 and measured[1] == Artifacts(store).find("adapter-0@production").ref != measured[0]


def test_regression_is_logged(serving, now, caplog):
    runs = Runs()
    runs.worse = ["adapter-0@1: eval.loss is 3, was 2"]
    evaluator(serving("nightly"), runs, now).poll()
    assert [one.getMessage() for one in caplog.records] == ["evaluation `nightly`: adapter-0@1: eval.loss is 3, was 2"]


@pytest.mark.parametrize(
    ("error", "said"),
    [
        (RemoteError("cluster", "a node is lost"), "cluster: a node is lost"),
        (ZeroDivisionError("a mistake"), "a mistake"),
    ],
    ids=str,
)
def test_failed_evaluation_is_logged_and_retried_without_blocking_others(serving, now, caplog, error, said):
    runs, job = Runs(), serving("first", "second")
    job = job.changed({"monitor.evaluations.1.job.evaluate.tasks": ["f1", "loss"]})
    one = evaluator(job, runs, now)
    runs.fails = error
    one.poll()
    assert runs.names == ["first", "second"]
    told = [record.getMessage() for record in caplog.records]
    assert told == [f"evaluation `{name}` failed: {said}" for name in ("first", "second")]
    runs.fails = None
    one.poll()
    assert len(runs.names) == 2
    now[0] += RETRY_S
    one.poll()
    assert runs.names == ["first", "second"] * 2


def test_transient_store_error_does_not_delay_an_evaluation(serving, now, caplog, monkeypatch):
    runs = Runs()
    one = evaluator(serving("nightly"), runs, now)

    def away(job):
        raise OSError("stale handle")

    with monkeypatch.context() as patch:
        patch.setattr(module, "resolve_versions", away)
        one.poll()
        one.poll()
    assert len(caplog.records) == 1 and not runs.names, "said once"
    one.poll()
    assert runs.names == ["nightly"]


def test_new_version_or_job_skips_the_retry_delay(serving, now, tmp_path):
    runs, jobs = Runs(), [serving("nightly")]
    runs.fails = RemoteError("cluster", "a node is lost")
    one = EvaluationScheduler(lambda: jobs[0], threading.Event(), run=runs, clock=lambda: now[0])
    one.poll()
    one.poll()
    assert len(runs.names) == 1
    keep_version(tmp_path, "adapter-0", seed=9)
    one.poll()
    assert len(runs.names) == 2
    jobs[0] = jobs[0].changed({"monitor.evaluations.0.job.tolerances": {"eval.loss": 0.5}})
    one.poll()
    assert len(runs.names) == 3


def test_evaluation_without_a_record_is_not_repeated_at_once(serving, now):
    runs = Runs()
    runs.keeps = False
    one = evaluator(serving("nightly"), runs, now)
    one.poll()
    one.poll()
    now[0] -= 10 * RETRY_S  # the clock is set back
    one.poll()
    assert len(runs.names) == 2


def test_update_cancels_a_removed_evaluation_and_runs_its_successor(serving, now):
    runs, jobs = Runs(), [serving("nightly", "late")]
    runs.waits = True
    one = EvaluationScheduler(lambda: jobs[0], threading.Event(), run=runs, clock=lambda: now[0])
    looking = threading.Thread(target=one.poll)
    looking.start()
    wait_until(lambda: runs.names, "the first")
    runs.waits = False
    jobs[0] = jobs[0].changed({"monitor.evaluations": dump(jobs[0])["monitor"]["evaluations"][1:]})
    looking.join()
    assert runs.names == ["nightly", "late"]


def test_polls_until_the_endpoint_stops(serving, now, monkeypatch):
    monkeypatch.setattr(module, "POLL_INTERVAL_S", 0.001)
    runs, ends, job = Runs(), threading.Event(), serving("nightly")
    one = EvaluationScheduler(lambda: job, ends, run=runs, clock=lambda: now[0])
    one.start()
    one.start()
    wait_until(lambda: runs.names, "a first one")
    ends.set()
    one.join(60)
    now[0] += 25 * HOUR_S
    one.poll()
    assert runs.names == ["nightly"]


@pytest.mark.parametrize(
    ("changes", "found"),
    [
        ({"tolerances": {}}, "no `tolerances`"),
        ({"storage": "elsewhere"}, "its own store"),
        ({"tolerances": {"eval.los": 0.1}}, "`eval.los`"),
        ({"targets": [{"label": "base"}]}, "no target is an artifact"),
        ({"targets": [{"label": "gone", "adapter": "gone@production"}]}, r"evaluations\.0\.job: .*gone"),
        ({"data": {"train": [{"source": "/nowhere.jsonl"}], "eval": {"split": 0.5}}}, r"evaluations\.0\.job: "),
    ],
    ids=str,
)
def test_invalid_evaluation_is_rejected_before_the_endpoint_starts(serving, changes, found):
    with pytest.raises(LmrayError, match=found):
        prepare_endpoint(serving("nightly", **changes))
    prepare_endpoint(serving("nightly"))


def test_update_does_not_need_the_data_of_unchanged_evaluations(serving, tiny_data):
    job = serving("nightly")
    tiny_data.unlink()
    prepare_endpoint(job, is_running=True)
    check_evaluations(job, known=job.evaluations)
    with pytest.raises(LmrayError, match=r"evaluations\.0\.job: .*データ"):
        check_evaluations(job)


def test_duplicate_names_are_rejected(serving):
    with pytest.raises(ConfigError, match="two evaluations have the same name"):
        serving("nightly", "nightly")
