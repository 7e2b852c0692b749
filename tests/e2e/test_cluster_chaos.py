"""A simulated cluster with killed workers and lost, drained and replaced nodes: the loss curve and the data order
always match an uninterrupted run."""

from __future__ import annotations

import os
import random
import signal
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import ray
from ray._raylet import GcsClient
from ray.cluster_utils import Cluster
from ray.core.generated.autoscaler_pb2 import DrainNodeReason

from lmray.job import TrainJob
from lmray.on_ray.train.driver import train
from lmray.store.runs.checkpoints import checkpoint_name, list_committed
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job, tiny_rows, write_jsonl
from lmray.testing.waiting import wait_until
from tests.e2e.conftest import last_step
from tests.homes import make_home
from tests.on_ray.local import BESIDE_OTHER_TESTS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(580)]

STEPS = 240
SAVE_STEPS = 20
SEED = 0
NODE = {"num_cpus": 1, "object_store_memory": 80 * 2**20}
DRAIN_S = 5.0
"""Time from a drain notice until the node is removed."""
SETTINGS = {
    "OMP_NUM_THREADS": "1",
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_TRAIN_HEALTH_CHECK_INTERVAL_S": "0.2",
    "RAY_TRAIN_PREEMPTION_POLL_INTERVAL_S": "0.2",
    "RAY_TRAIN_WORKER_GROUP_START_TIMEOUT_S": "5",
    "RAY_health_check_initial_delay_ms": "0",
    "RAY_health_check_period_ms": "1000",
    "RAY_health_check_failure_threshold": "10",
    "RAY_prestart_worker_first_driver": "0",
    **BESIDE_OTHER_TESTS,
}
COUNTED = ("train.tokens", "train.supervised_tokens", "train.epoch", "train.samples")
"""The metrics that distinguish one step's batch from another's."""


@pytest.fixture(scope="module")
def ray_cluster(tmp_path_factory, module_forks) -> Iterator[Cluster]:
    """A head without cores, to which nodes are added."""
    root = tmp_path_factory.mktemp("cluster")
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("RAY_ADDRESS", raising=False)
        for name, value in (SETTINGS | {"HOME": make_home(root), "LMRAY_CACHE": str(root / "cache")}).items():
            patch.setenv(name, value)
        cluster = Cluster(
            initialize_head=True, connect=False, head_node_args={**NODE, "num_cpus": 0, "include_dashboard": False}
        )
        try:
            ray.init(address=cluster.address, log_to_driver=False, logging_level="ERROR")
            yield cluster
        finally:
            ray.shutdown()
            cluster.shutdown()


@pytest.fixture
def nodes(ray_cluster) -> Iterator[Callable[[int], None]]:
    """Adds nodes, which are removed after the test."""

    def add(count: int) -> None:
        for _ in range(count):
            ray_cluster.add_node(**NODE)

    yield add
    for node in list(ray_cluster.worker_nodes):
        ray_cluster.remove_node(node, allow_graceful=False)


@pytest.fixture(scope="module")
def job(tiny_model, tmp_path_factory):
    """16 sequences per step, on two workers by default."""
    root = tmp_path_factory.mktemp("jobs")
    data = write_jsonl(root / "data.jsonl", tiny_rows(96))

    def make(name: str, workers: Any = 2, **changes: Any) -> TrainJob:
        steps = {"train__max_steps": STEPS, "train__learning_rate": 1e-3, "train__lr_scheduler_type": "constant"}
        steps |= {"train__gradient_accumulation_steps": 2, "train__save_steps": SAVE_STEPS, "sharding": "ddp"}
        resources = {"workers": workers, "cpus_per_worker": 1, "max_failures": 50}
        return tiny_job(tiny_model, data, root / "store", name=name, **steps | {"resources": resources} | changes)

    return make


@pytest.fixture(scope="module")
def uninterrupted(job, tmp_path_factory) -> TrainJob:
    """The same job, run in this process."""
    alone = job("undisturbed", 1, sharding="single", train__gradient_accumulation_steps=4)
    run_here(alone, tmp_path_factory.mktemp("scratch"))
    return alone


class Running:
    """A job that trains on the cluster in another thread."""

    def __init__(self, job: TrainJob):
        self.folder, self._outcome = run_folder(job), {}
        self._thread = threading.Thread(target=self._run, args=(job,), daemon=True)
        self._thread.start()

    def _run(self, job: TrainJob) -> None:
        try:
            self._outcome["status"] = train(job, progress=False).status
        except BaseException as error:
            self._outcome["error"] = error

    def until(self, condition: Callable[[], object], what: str) -> None:
        """Waits; the run must not have ended meanwhile."""
        wait_until(lambda: condition() or not self._thread.is_alive(), what, timeout_s=150)
        assert self._thread.is_alive(), f"ended before {what}: {self._outcome}"

    def at_step(self, step: int) -> bool:
        return last_step(self.folder) >= step

    def advance(self, num_steps: int) -> None:
        """Waits for so many steps beyond the event log's last. After a restart, only new workers can add them."""
        goal = last_step(self.folder) + num_steps
        self.until(lambda: self.at_step(goal), f"step {goal}")

    def succeeded(self) -> bool:
        self._thread.join(timeout=240)
        assert not self._thread.is_alive(), "the run hangs"
        return self._outcome == {"status": "succeeded"}


def workers() -> dict[int, str]:
    """Process and node of each training worker that is alive."""
    there = [one for one in ray._private.state.actors().values() if one["ActorClassName"] == "RayTrainWorker"]
    return {one["Pid"]: one["Address"]["NodeID"] for one in there if one["State"] == "ALIVE" and one["Pid"]}


def since(before: dict[int, str]) -> dict[int, str]:
    """The workers that are not in `before`."""
    return {pid: node for pid, node in workers().items() if pid not in before}


def lose(cluster: Cluster, node_id: str) -> None:
    (node,) = [one for one in cluster.worker_nodes if one.node_id == node_id]
    cluster.remove_node(node, allow_graceful=False)


def recount_nodes() -> None:
    """Makes Ray count its nodes now; it does so every 20 s by itself."""
    coordinator = ray.get_actor("AutoscalingCoordinator", namespace="AutoscalingCoordinator")
    ray.get(coordinator.get_reserved_resources.remote("nobody", recompute=True), timeout=30)


def assert_matches_uninterrupted(one: TrainJob, uninterrupted: TrainJob) -> None:
    """The same loss curve, with every example seen once."""
    assert curve(one, "step") == list(range(1, STEPS + 1))
    for name in COUNTED:
        assert curve(one, name) == curve(uninterrupted, name), name
    assert curve(one) == pytest.approx(curve(uninterrupted), abs=1e-5)
    assert curve(one)[-1] < curve(one)[0] - 0.5, "the curve must move, else equality says nothing"
    assert not list(run_folder(one).glob(".*.tmp"))


def kill_worker(run: Running, chance: random.Random) -> None:
    """Kills either worker at a random step, and waits for two new ones."""
    run.advance(chance.randint(1, SAVE_STEPS))
    before = workers()
    assert len(before) == 2
    os.kill(chance.choice(sorted(before)), signal.SIGKILL)
    run.until(lambda: len(since(before)) == 2, "two new workers")


def test_run_survives_a_drained_node_a_killed_worker_and_a_lost_node(ray_cluster, nodes, job, uninterrupted, capfd):
    """The run saves on the drain notice. `max_failures` allows only the other two faults: preemption must not count."""
    nodes(4)
    resources = {"workers": 2, "cpus_per_worker": 1, "max_failures": 2}
    run = Running(one := job("drained", resources=resources, train__save_steps=STEPS))
    run.advance(20)
    before = workers()
    drained = sorted(before.values())[0]
    accepted, why = GcsClient(address=ray_cluster.gcs_address).drain_node(
        drained, DrainNodeReason.DRAIN_NODE_REASON_PREEMPTION, "spot", int((time.time() + DRAIN_S) * 1000)
    )
    assert accepted, why
    run.until(lambda: list_committed(run.folder), "a checkpoint just in time")
    (just_in_time,) = list_committed(run.folder)
    run.until(lambda: len(since(before)) == 2, "two new workers")
    assert drained not in since(before).values()
    lose(ray_cluster, drained)

    kill_worker(run, random.Random(SEED))

    run.advance(1)
    before = workers()
    lost = sorted(before.values())[0]
    lose(ray_cluster, lost)
    run.until(lambda: len(since(before)) == 2, "two new workers")
    assert lost not in since(before).values()

    assert run.succeeded()
    assert [path.name for path in list_committed(run.folder)] == [just_in_time.name, checkpoint_name(STEPS)]
    assert capfd.readouterr().err.count("notice: the node of worker") == 1
    assert_matches_uninterrupted(one, uninterrupted)


def test_elastic_run_survives_killed_workers_then_shrinks_and_grows(ray_cluster, nodes, job, uninterrupted):
    nodes(2)
    elastic = {"min": 1, "max": 2, "resize_interval_s": 0.5}
    run = Running(one := job("elastic", elastic, sharding="fsdp2"))
    run.advance(SAVE_STEPS)
    chance = random.Random(SEED)
    kill_worker(run, chance)
    kill_worker(run, chance)

    run.advance(1)
    both = workers()
    assert len(both) == 2
    lose(ray_cluster, sorted(both.values())[0])
    recount_nodes()
    run.until(lambda: len(since(both)) == 1, "one worker")
    alone = since(both)
    newest = list_committed(run.folder)[-1]
    run.until(lambda: list_committed(run.folder)[-1] != newest, "a checkpoint of one worker")
    ray_cluster.add_node(**NODE)
    recount_nodes()
    run.until(lambda: len(since(both | alone)) == 2, "two workers again")
    assert run.succeeded()
    assert_matches_uninterrupted(one, uninterrupted)
