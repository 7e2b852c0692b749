"""Nodes of eight GPUs: a worker's share of one, the head's memory, accelerator types and `gpus_per_worker: auto`."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest

from lmray.config import dump
from lmray.config.tree import get_value
from lmray.errors import ConfigError
from lmray.job import load
from lmray.launcher.supervised import SupervisedProcess
from lmray.launcher.unused_gpus import warn_of_unused_gpus
from lmray.on_ray.capacity import auto_gpus
from lmray.on_ray.dashboard.cluster_state import to_node_spec
from lmray.on_ray.jobs.queue import QueuePosition
from lmray.scheduling.admission import QueuedJob, QueueState
from lmray.scheduling.endpoints import Endpoint, Replica
from lmray.scheduling.queue import Cluster, NodeSpec, ResourceRequest, count_cores, explain_misfit, parse_request
from lmray.scheduling.resources.capacity import choose_cpus_per_worker
from tests.architecture.source import ROOT
from tests.unit.scheduling.waits import find_wait

GIB = 2**30
NODE = NodeSpec(96, 8, 1000 * GIB, "H100")
CPUS = Cluster((NodeSpec(4),))
ONE_GPU = ResourceRequest(1, 1, None, 1)
AUTO = replace(ONE_GPU, is_gpu_optional=True)


def make_cluster(head_gib):
    return Cluster((to_node_spec({"memory": head_gib * GIB, "node:__internal_head__": 1}), NODE, NODE))


def fill(cluster, request, *, deployed=(), running=()):
    """Starts jobs until one must wait. Returns their number, and why the next waits."""
    state = QueueState(tuple(running), cluster, tuple(deployed))
    for count in range(100):
        job = QueuedJob(str(count), request)
        if wait := find_wait(job, state):
            return count, str(wait)
        state = state.with_job(replace(job, has_started=True))


def load_with_auto(name, *prefixes):
    return load(ROOT / "configs" / name, *(f"{prefix}resources.gpus_per_worker=auto" for prefix in prefixes))


@pytest.mark.parametrize("request_", [ONE_GPU, AUTO])
def test_sixteen_one_gpu_jobs_run_on_two_nodes(request_):
    count, wait = fill(make_cluster(32), request_)
    assert count == 16 and "1 GPU" in wait


def test_no_gpu_idles_beside_a_replica_and_its_gateway():
    replica = replace(ONE_GPU, cpus=12)
    endpoint = Endpoint("chat", (Replica(replica), Replica(ResourceRequest(1, 1, 1))), spare=replica)
    assert fill(make_cluster(32), ONE_GPU, deployed=[endpoint])[0] == 15


@pytest.mark.parametrize(("workers", "gpus", "cores"), [(1, 1, 12), (3, 1, 12), (16, 1, 12), (1, 0.5, 6), (1, 3, 36)])
def test_the_driver_asks_for_the_share_that_the_queue_counts(workers, gpus, cores):
    nodes = make_cluster(32).nodes
    assert count_cores(ResourceRequest(workers, workers, None, gpus), nodes) == cores
    assert choose_cpus_per_worker(nodes, workers=workers, gpus=gpus) == cores


@pytest.mark.parametrize(("head_gib", "num_jobs"), [(2, 1), (8, 2), (16, 8)])
def test_jobs_wait_for_the_heads_memory(head_gib, num_jobs):
    for cluster in (make_cluster(head_gib), replace(make_cluster(head_gib), is_autoscaled=True)):
        count, wait = fill(cluster, ONE_GPU, running=[QueuedJob("command", ResourceRequest(), has_started=True)])
        assert count == num_jobs and "head" in wait


def test_endpoints_count_on_the_head_but_neither_wait_for_it_nor_shut_jobs_out():
    request = replace(ONE_GPU, parts=1)
    running = [QueuedJob(name, request, has_started=True) for name in "abc"]
    assert fill(make_cluster(16), ONE_GPU, running=running)[0] == 5
    assert fill(make_cluster(8), ONE_GPU, running=running)[0] == 1
    assert find_wait(QueuedJob("d", request), QueueState(tuple(running), make_cluster(8))) is None


def test_the_last_place_on_the_head_goes_to_the_highest_priority():
    jobs = (QueuedJob("old", ONE_GPU), QueuedJob("urgent", replace(ONE_GPU, priority=1)))
    assert [job.id for job in jobs if find_wait(job, QueueState(jobs, make_cluster(6))) is None] == ["urgent"]


def test_a_node_has_its_declared_and_its_detected_accelerator_type():
    declared = {"CPU": 96, "GPU": 8, "accelerator_type:A100-80G": 1}
    node = to_node_spec(declared | {"accelerator_type:A100": 1, "accelerator_type:A100_group_0_ab": 1})
    cluster = Cluster((node,), ((to_node_spec(declared), 1),), is_autoscaled=True)
    assert cluster.list_possible_nodes() == (node,) and node.accelerator_type == "A100-80G"
    for name, fits in {"A100": True, "A100-80G": True, "A100-40G": False}.items():
        assert (explain_misfit(replace(ONE_GPU, accelerator_type=name), cluster) is None) == fits


def test_auto_takes_a_gpu_that_the_selected_nodes_have_or_can_get():
    assert parse_request(AUTO.to_metadata()) == AUTO
    assert AUTO.resolve_gpus(CPUS).gpus == 0 and fill(CPUS, AUTO)[0] == 1
    assert AUTO.resolve_gpus(Cluster(CPUS.nodes, ((NODE, 1),), is_autoscaled=True)) == ONE_GPU

    mixed = Cluster((NODE, NodeSpec(4, labels={"pool": "cpu"})))
    assert replace(AUTO, label_selector={"pool": "cpu"}).resolve_gpus(mixed).gpus == 0
    assert load_with_auto("train/sft-8b.yaml", "").resolve_gpus(CPUS).resources.gpus_per_worker == 1, "it names H100"


@pytest.mark.parametrize(
    ("name", "prefix"),
    [
        ("train/grpo.yaml", ""),
        ("sweep/demo.yaml", "job."),
        ("pipeline/demo.yaml", "steps.train.job."),
        ("serve/models.yaml", "models.0."),
        ("serve/fine-tuning.yaml", "fine_tuning.job."),
    ],
)
def test_a_resolved_job_equals_the_one_with_the_number(name, prefix):
    job = load_with_auto(name, prefix)
    assert job.has_auto_gpus and job.changed({}).has_auto_gpus
    for cluster, count in ((CPUS, 0), (make_cluster(32), 1)):
        written = load(ROOT / "configs" / name, f"{prefix}resources.gpus_per_worker={count}")
        resolved = job.resolve_gpus(cluster)
        assert dump(resolved) == dump(written.resolve_gpus(cluster)) and not resolved.has_auto_gpus
        assert get_value(dump(resolved), f"{prefix}resources.gpus_per_worker".split(".")) == count


@pytest.mark.parametrize("value", ["all", "-1", ".inf", "[1]", "null"])
def test_a_wrong_number_of_gpus_is_one_problem_that_names_auto(value):
    with pytest.raises(ConfigError, match="`auto`") as error:
        load(ROOT / "configs/train/demo.yaml", f"resources.gpus_per_worker={value}")
    assert len(error.value.problems) == 1


def test_a_job_that_waits_for_a_gpu_keeps_waiting_when_its_node_fails():
    busy = QueuedJob("busy", ResourceRequest(8, 8, None, 1), has_started=True)
    states = [QueueState((busy,), Cluster((*CPUS.nodes, NODE)))]
    recorded = []
    position = QueuePosition(QueuedJob("new", AUTO), lambda: states[-1], lambda _: None, on_resolved=recorded.append)
    assert "1 GPU" in position.check()[0]

    states.append(QueueState((), CPUS))
    assert "nodes" in position.check()[0] and recorded == [ONE_GPU]


@pytest.mark.parametrize("had_gpus", [False, True])
def test_a_job_whose_gpu_nodes_are_away_does_not_go_on_without_them(monkeypatch, had_gpus):
    monkeypatch.setattr("lmray.on_ray.cluster.connect_ray", lambda **_: nullcontext())
    monkeypatch.setattr("lmray.on_ray.cluster.read_cluster", lambda: CPUS)
    monkeypatch.setattr(SupervisedProcess, "current", SimpleNamespace(had_gpus=had_gpus))
    job = auto_gpus.resolve_auto_gpus(load_with_auto("train/demo.yaml", ""), on_cluster=True)
    assert job.resources.gpus_per_worker == int(had_gpus)


@pytest.mark.parametrize("kind", ["train", "sweep", "pipeline", "serve", "evaluate", "generate", "federate"])
def test_a_job_on_cpus_is_told_the_setting_that_takes_a_gpu(kind, caplog):
    path = ROOT / "configs" / kind / "demo.yaml"
    on_cpus = load(path).resolve_gpus(CPUS)
    warn_of_unused_gpus(on_cpus, 0, place="the cluster")
    warn_of_unused_gpus(on_cpus, 8, place="the cluster")
    (warning,) = caplog.messages

    warn_of_unused_gpus(load(path, *warning.split("`")[-2].split()), 8, place="the cluster")
    assert caplog.messages == [warning] and "8 GPU" in warning
