"""How many trials `max_concurrent_trials: auto` runs."""

from __future__ import annotations

from dataclasses import replace

import pytest

from lmray.errors import ConfigError
from lmray.job.stored import write_stored_job
from lmray.pipeline.capacity import ComputeResources, required_resources
from lmray.scheduling.admission import QueuedJob, QueueState
from lmray.scheduling.queue import Cluster, NodeSpec, ResourceRequest
from lmray.sweep.concurrency import count_fitting_trials, estimate_concurrency, share_with_queue
from lmray.sweep.jobs import check_sweep, read_sweep

GIB = 2**30
NODE = NodeSpec(cpus=64, gpus=8, memory_bytes=64 * GIB)
TRIAL = ResourceRequest(workers=1, max_workers=1, cpus=8, gpus=1)


def times(count: int) -> ResourceRequest:
    return replace(TRIAL, workers=count, max_workers=count)


@pytest.mark.parametrize("value", [0, "all", 1.5, True])
def test_wrong_value_is_refused_once(make, value):
    with pytest.raises(ConfigError, match=r"max_concurrent_trials.*`auto`") as caught:
        make(max_concurrent_trials=value)
    assert len(caught.value.problems) == 1


@pytest.mark.parametrize(
    ("fields", "limit"),
    [
        ({"search": "staged"}, 4),
        ({"search": "optuna"}, 3),
        ({"search": {"num_trials": 2}}, 2),
        ({"search": {"num_trials": 24}}, 6),
        ({"search": "random"}, 8),
        ({"space": {"adapter.r": {"choice": [1, 2, 3, 4, 5], "grid": True}}}, 5),
    ],
)
def test_auto_requests_one_trial_and_is_bounded_by_its_search(make, fields, limit):
    job = make(job={"resources__gpus_per_worker": 1}, max_concurrent_trials="auto", preemptible=True, **fields)
    request = job.request_resources()
    assert (job.concurrency_limit, request.max_workers, request.is_preemptible) == (limit, 1, True)
    assert required_resources(job, ComputeResources(cpus=48, gpus=6)).gpus == min(limit, 6)


@pytest.mark.parametrize(
    ("resources", "worker_gib", "expected"),
    [
        ({}, 1, 2),
        ({}, 40, 1),
        ({"workers": 2}, 1, 1),
        ({"cpus_per_worker": 8}, 1, 8),
        ({"cpus_per_worker": 8}, 20, 3),
        ({"gpus_per_worker": 1}, 70, 8),
        ({"gpus_per_worker": 0.5}, 1, 16),
        ({"gpus_per_worker": 1, "workers": 3, "accelerator_type": "H100"}, 1, 2),
    ],
)
def test_plan_counts_what_the_machine_holds(make, resources, worker_gib, expected):
    search = {"name": "random", "num_trials": 50}
    job = make(job={"resources": resources, "sharding": "ddp"}, search=search, max_concurrent_trials="auto")
    assert estimate_concurrency(job, [NODE], worker_gib * GIB) == expected


def test_stored_sweep_has_its_placement_and_resumes_with_another(make, tmp_path):
    job = make(job={"preemptible": True}, max_concurrent_trials="auto", preemptible=True)
    write_stored_job(tmp_path, job)
    assert read_sweep(tmp_path) == job
    check_sweep(make(), tmp_path)


def test_waiting_groups_go_first_unless_they_cannot_fit():
    assert count_fitting_trials(TRIAL, [NODE], limit=20, waiting=[[TRIAL] * 8, [TRIAL] * 3]) == 5
    assert count_fitting_trials(TRIAL, [], limit=20) == 1


@pytest.mark.parametrize("own", [TRIAL, times(2), None], ids=["submitted", "pipeline", "not submitted"])
def test_a_job_that_may_start_lowers_the_share(own):
    jobs = (QueuedJob("sweep", own, has_started=True),) if own else ()
    for waiting, expected in (((), 8), ((QueuedJob("next", times(4)),), 4)):
        state = QueueState((*jobs, *waiting), Cluster((NODE,)))
        assert share_with_queue(state, "sweep", TRIAL, num_wanted=20, others={})[0] == expected


def test_sweeps_share_the_nodes_that_an_autoscaler_may_add():
    jobs = tuple(QueuedJob(id, TRIAL, has_started=True) for id in ("a", "b"))
    state = QueueState(jobs, Cluster((NODE,), node_types=((NODE, 2),), is_autoscaled=True))
    assert share_with_queue(state, "a", TRIAL, num_wanted=20, others={"b": 2}) == (13, 19)


def test_two_trials_share_the_cpu_node_that_the_queue_counts_as_one():
    request = ResourceRequest(workers=1, max_workers=1, cpus=None)
    state = QueueState((QueuedJob("a", request, has_started=True),), Cluster((NodeSpec(cpus=8),)))
    assert share_with_queue(state, "a", replace(request, cpus=4), num_wanted=4, others={})[0] == 2
