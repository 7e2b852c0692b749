"""Which runs give workers back for their ending, and what the queue is told. The trainer is scripted: no cluster."""

from __future__ import annotations

import os
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from ray.exceptions import ActorDiedError
from ray.train import WorkerGroupError

from lmray.context import Result
from lmray.launcher.preemption import Notice
from lmray.launcher.records import encode_record
from lmray.launcher.state import JobRecord
from lmray.on_ray.dashboard.cluster_state import RECORD_FILE
from lmray.on_ray.dashboard.markers import JobMarkers, MarkerListing
from lmray.on_ray.dashboard.worker_logs import WORKERS_FILE, WORKERS_VARIABLE
from lmray.on_ray.train import driver
from lmray.on_ray.train.driver import narrow_after_handover
from lmray.store.runs.storage import open_run_storage
from lmray.testing.jobs import tiny_job
from lmray.train.ending.handover import Handover

GRPO = {"name": "grpo", "rewards": ["exact_match"]}


def make_job(folder, *, resources=(), **changes):
    resources = {"workers": 4, "cpus_per_worker": 1, "gpus_per_worker": 1, "max_failures": 1, **dict(resources)}
    fields = {"sharding": "ddp", "evaluate": {"tasks": ["loss"]}, "resources": resources, **changes}
    return tiny_job(folder, folder, folder / "store", **fields)


@pytest.mark.parametrize(
    ("changes", "num_workers"),
    [
        ({}, 1),
        ({"resources": {"workers": {"min": 1, "max": 4}}}, 1),
        ({"evaluate": {"tasks": []}, "output": {"artifact": "kept"}}, 1),
        ({"method": GRPO, "resources": {"workers": 1, "rollout_workers": 2}}, 1),
        ({"method": GRPO, "resources": {"rollout_workers": 2}, "evaluate": {"tasks": ["f1"], "engine": "vllm"}}, 4),
        ({"evaluate": {"tasks": ["f1"], "engine": "vllm"}}, None),
        ({"resources": {"workers": 1}}, None),
        ({"evaluate": {"tasks": []}}, None),
    ],
)
def test_a_handover_must_free_workers_for_an_ending_that_has_work(tmp_path, changes, num_workers):
    narrowed = narrow_after_handover(make_job(tmp_path, **changes))
    assert (narrowed and narrowed.request_resources().max_workers) == num_workers


class Submitted:
    """A submitted job of four workers. Each trainer ends as the next word of the script says."""

    def __init__(self, folder, monkeypatch):
        self.folder = folder
        self.job = make_job(folder)
        self.storage = open_run_storage(self.job)
        self.script = []
        self.groups = []
        """For each trainer, its workers and the number that the queue has read meanwhile."""
        self.reserve = Mock(side_effect=lambda *_, **__: nullcontext())
        self.publish("train")

        preamble = Mock(result=None, storage=self.storage, is_trained=False, narrow_to_remaining_work=lambda job: job)
        preamble.make_plan.return_value.loading = "by part"
        monkeypatch.setenv(WORKERS_VARIABLE, str(folder / WORKERS_FILE.format("id")))
        monkeypatch.setattr(driver, "TrainPreamble", Mock(return_value=preamble))
        monkeypatch.setattr(driver, "joins_existing_cluster", lambda: True)
        monkeypatch.setattr(driver, "reserve_workers", lambda job, *_, **__: nullcontext(job))
        monkeypatch.setattr(driver, "reserve", self.reserve)
        monkeypatch.setattr(driver, "probe_machines", Mock())
        monkeypatch.setattr(driver, "placement_group_table", dict)
        monkeypatch.setattr(driver, "_work", lambda *_, **options: options)
        monkeypatch.setattr(driver, "_trainer", self.make_trainer)
        monkeypatch.setattr(driver, "_offer_workers", self.offer_workers)
        for name in ("connect_ray", "relay_worker_logs", "report_waiting", "start_rollout_workers"):
            monkeypatch.setattr(driver, name, lambda *_: nullcontext())

    def publish(self, kind):
        (self.folder / RECORD_FILE.format("id")).write_bytes(encode_record(JobRecord("id", 0.0, kind=kind)))

    def count_claimed(self):
        return MarkerListing(os.listdir(self.folder)).count_workers("id")

    def start(self, script, **options):
        self.script = script.split()
        return driver.train(self.job, progress=False, **options)

    def offer_workers(self, job, storage, shrinker, is_trained):
        self.shrinker = shrinker
        return nullcontext()

    def make_trainer(self, job, work, folder):
        assert not self.storage.is_stop_requested(), "new workers would stop at once"
        self.groups.append((job.resources.workers.max, self.count_claimed()))
        return SimpleNamespace(fit=lambda: SimpleNamespace(return_value=self.fit(work.get("may_hand_over"))))

    def fit(self, may_hand_over):
        word = self.script.pop(0)
        if word == "fails":
            raise WorkerGroupError("the workers died", {0: ActorDiedError()})
        if word == "late_stop":
            self.storage.request_stop()
        if word == "late_notice":
            self.shrinker.handle({"lease": Notice("chat", 1e18)})
        if may_hand_over:
            return Handover(world_size=4, loading="by part", seconds=0, prepare_s=0, evaluate_s=0)
        return Result("stopped" if word == "stops" else "succeeded", "run")


@pytest.fixture
def run(tmp_path, monkeypatch):
    return Submitted(tmp_path, monkeypatch)


@pytest.mark.parametrize("word", ["trains", "late_notice"])
def test_the_job_claims_all_workers_while_it_trains_and_one_for_its_ending(run, word):
    JobMarkers("id", run.folder).set_workers(1)  # left by an earlier driver
    assert run.start(f"{word} ends").status == "succeeded"
    assert run.groups == [(4, None), (1, 1)]


@pytest.mark.parametrize(("kind", "place"), [("pipeline", None), ("sweep", None), ("train", "runs/s/trials/001")])
def test_a_part_of_a_submission_keeps_the_whole_request(run, kind, place):
    run.publish(kind)
    assert run.start("trains", place=place).status == "succeeded"
    assert (run.groups, run.count_claimed()) == ([(4, None)], None)


def test_a_run_on_a_ray_of_its_own_starts_one_group(run, monkeypatch):
    monkeypatch.setattr(driver, "joins_existing_cluster", lambda: False)
    assert run.start("trains").status == "succeeded"


def test_training_and_ending_share_one_budget_of_retries(run):
    with pytest.raises(WorkerGroupError):
        run.start("fails trains fails ends")
    assert run.script == ["ends"]


def test_a_stop_between_the_groups_starts_no_ending(run):
    assert run.start("late_stop").status == "stopped"

    run.reserve.side_effect = KeyboardInterrupt
    result = run.start("trains")
    assert (type(result), result.status) == (Result, "stopped")


@pytest.mark.parametrize(("task", "num_workers"), [("f1", 1), ("loss", 4)])
def test_a_stopped_ending_claims_what_the_next_driver_will_reserve(run, task, num_workers):
    run.job = make_job(run.folder, evaluate={"tasks": [task]})
    assert run.start("trains stops").status == "stopped"
    assert run.count_claimed() == num_workers
