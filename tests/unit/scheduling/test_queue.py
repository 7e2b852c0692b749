"""Jobs start in order, as many at once as fit; one that can never fit is refused immediately."""

from __future__ import annotations

import ast
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

import lmray.scheduling.queue
from lmray.config import dump, dump_for_run_key
from lmray.job import PipelineJob, ServeJob, load
from lmray.scheduling.queue import (
    Cluster,
    NodeSpec,
    ResourceRequest,
    count_cores,
    describe_capacity,
    explain_misfit,
    find_wait_reason,
    parse_request,
)
from lmray.scheduling.resources.capacity import choose_cpus_per_worker


def request_of(cpus, gpus=0, *, workers=1, max_workers=None):
    return ResourceRequest(workers, max_workers or workers, cpus, gpus)


def two_cores(**fields):
    return Cluster((NodeSpec(2),), **fields)


SMALL = st.builds(request_of, st.integers(1, 3), st.integers(0, 1), workers=st.integers(1, 3))
MACHINES = st.lists(st.builds(NodeSpec, st.integers(0, 4), st.integers(0, 2)), min_size=1, max_size=4).map(tuple)


def test_jobs_start_in_order_as_many_as_fit():
    queue = [request_of(1)] * 4
    waits = [find_wait_reason(item, queue[:index], two_cores()) for index, item in enumerate(queue)]
    assert [str(item) for item in waits] == [
        "None",
        "None",
        "waits for 1 CPU; next in line",
        "waits for 1 CPU; 1 ahead in the queue",
    ]


def test_a_small_job_does_not_overtake_a_large_one():
    assert find_wait_reason(request_of(1), [request_of(1), request_of(2)], two_cores()) is not None
    assert find_wait_reason(request_of(1), [request_of(2)], Cluster((NodeSpec(2), NodeSpec(1)))) is None


def test_wait_reason_names_the_lacking_resource():
    machines = (NodeSpec(8, 2),)
    assert (
        str(find_wait_reason(request_of(1, 2), [request_of(1, 1), request_of(1, 2)], Cluster(machines)))
        == "waits for 2 GPUs; 1 ahead in the queue"
    )
    assert "waits for 6 CPUs" in str(find_wait_reason(request_of(3, 1, workers=2), [request_of(4)], Cluster(machines)))


def test_unpublished_request_blocks_later_jobs():
    assert find_wait_reason(request_of(1), [None], two_cores()) is not None
    assert find_wait_reason(request_of(1), [ResourceRequest()], two_cores()) is None, "an empty request blocks no one"


def test_elastic_job_counts_with_its_maximum():
    grows = request_of(1, workers=1, max_workers=4)
    assert find_wait_reason(request_of(1), [grows], two_cores()) is not None
    assert find_wait_reason(grows, [request_of(1)], two_cores()) is None, "it starts with its minimum"


def test_default_cores_are_a_share_of_the_smallest_node():
    whole = request_of(None)
    assert str(find_wait_reason(whole, [request_of(1)], two_cores())) == "waits for 2 CPUs; next in line"
    assert find_wait_reason(request_of(1, 1), [whole], Cluster((NodeSpec(2), NodeSpec(8, 1)))) is None, (
        "GPU nodes are kept for GPU jobs"
    )


@given(MACHINES, st.integers(1, 5), st.integers(0, 2))
def test_default_cores_match_the_plan(machines, workers, gpus):
    assert count_cores(request_of(None, gpus, workers=workers), machines) == choose_cpus_per_worker(
        machines, workers=workers, gpus=gpus
    ) or (
        not any(item.cpus and item.gpus >= gpus for item in machines)  # nothing runs there
    )


@given(st.lists(SMALL, max_size=6), SMALL, MACHINES)
def test_no_job_overtakes_or_waits_on_an_idle_cluster(before, request, machines):
    cluster = Cluster(machines)
    if find_wait_reason(request, before, cluster) is None:
        assert all(find_wait_reason(item, before[:index], cluster) is None for index, item in enumerate(before))
    if explain_misfit(request, cluster) is None:
        assert find_wait_reason(request, [], cluster) is None


def test_refusal_states_the_numbers():
    nodes = Cluster((NodeSpec(0), NodeSpec(8, 2), NodeSpec(8, 2), NodeSpec(4)))
    assert explain_misfit(request_of(1, 2, workers=2), nodes) is None
    assert (
        explain_misfit(request_of(1, 2, workers=3), nodes)
        == "3 workers with 1 CPU and 2 GPUs each can never run on this cluster"
    )
    assert explain_misfit(request_of(16), nodes) == "1 worker with 16 CPUs each can never run on this cluster"
    assert describe_capacity(nodes) == "4 node(s), the largest: 2 with 8 CPUs and 2 GPUs, 1 with 4 CPUs"
    assert describe_capacity(Cluster((NodeSpec(0),))) == "no node with a core"


def test_autoscaler_node_types_count_as_capacity():
    head, large = NodeSpec(0), NodeSpec(8, 4)
    cluster = Cluster((head, large), node_types=((large, 2),), is_autoscaled=True)
    assert explain_misfit(request_of(8, 4, workers=2), cluster) is None and explain_misfit(
        request_of(8, 4, workers=3), cluster
    )
    assert find_wait_reason(request_of(8, 4), [request_of(8, 4)], cluster) is None
    assert describe_capacity(cluster).endswith("2 with 8 CPUs and 4 GPUs, including those that the autoscaler may add")
    assert (
        explain_misfit(
            request_of(1, workers=2), Cluster((head,), node_types=((NodeSpec(1), 2**31),), is_autoscaled=True)
        )
        is None
    )


def test_unknown_node_types_admit_one_oversized_job_at_a_time():
    cluster = two_cores(is_autoscaled=True)
    assert explain_misfit(request_of(64), cluster) is None
    assert find_wait_reason(request_of(64), [request_of(1)], cluster) is None
    assert (
        str(find_wait_reason(request_of(1), [request_of(1), request_of(64)], cluster))
        == "waits for 1 CPU; 1 ahead in the queue"
    )


@given(SMALL | st.just(request_of(None)) | st.just(ResourceRequest()))
def test_request_round_trips_through_metadata(request):
    assert parse_request({"other": "x", **request.to_metadata()}) == request


@pytest.mark.parametrize(
    "metadata", [None, {}, {"lmray.workers": "1"}, {**ResourceRequest().to_metadata(), "lmray.gpus": "many"}]
)
def test_metadata_without_a_valid_request(metadata):
    assert parse_request(metadata) is None


@pytest.mark.parametrize(
    ("name", "changes", "expected"),
    [
        ("train", {}, request_of(None)),
        (
            "train",
            {"resources.workers": {"min": 1, "max": 4}, "resources.cpus_per_worker": 2},
            ResourceRequest(1, 4, cpus=2, is_elastic=True),
        ),
        ("train", {"resources.workers": 2, "resources.gpus_per_worker": 1}, request_of(None, 1, workers=2)),
        ("evaluate", {}, request_of(None)),
        ("generate", {"resources.cpus_per_worker": 1}, request_of(1, workers=2)),
        ("sweep", {"max_concurrent_trials": 3, "job.resources.cpus_per_worker": 1}, request_of(1, max_workers=3)),
        ("sweep", {"job.resources.gpus_per_worker": 0.5}, request_of(None, 0.5)),
        (
            "sweep",
            {"max_concurrent_trials": 2, "job.resources.workers": 2, "job.sharding": "ddp"},
            request_of(None, workers=2, max_workers=4),
        ),
        ("serve", {"autoscaling.max_replicas": 4}, ResourceRequest(1, 1, None, 0, parts=8)),
        ("serve", {"autoscaling": {"min_replicas": 2, "max_replicas": 2}}, ResourceRequest(2, 2, None, 0, parts=4)),
        ("pipeline", {}, request_of(None)),
        ("pipeline", {"steps.train.job.resources.gpus_per_worker": 1}, request_of(2, 1)),
    ],
)
def test_request_of_each_job_kind(name, changes, expected):
    job = load(f"configs/{name}/demo.yaml").changed(changes).resolve_gpus(Cluster((NodeSpec(8),)))
    assert job.request_resources() == replace(expected, is_preemptible=name != "serve")


def test_pipeline_requests_its_largest_step():
    train = load("configs/train/demo.yaml")
    jobs = [
        train.changed({"resources": resources}) for resources in ({"cpus_per_worker": 4}, {"gpus_per_worker": 1}, {})
    ]
    steps = {str(index): SimpleNamespace(job=job) for index, job in enumerate([*jobs, None])}
    assert PipelineJob.model_construct(steps=steps, preemptible=False).request_resources() == request_of(None, 1)
    promotion = PipelineJob.model_construct(steps={"promote": steps["3"]}, preemptible=False)
    assert promotion.request_resources() == ResourceRequest()


def test_imports_only_the_standard_library():
    tree = ast.parse(Path(lmray.scheduling.queue.__file__).read_text(encoding="utf-8"))
    found = {
        node.module.partition(".")[0] for node in ast.walk(tree) if isinstance(node, ast.ImportFrom) if node.module
    }
    assert found <= set(sys.stdlib_module_names)


L4, H100 = NodeSpec(8, 1, 30 * 2**30, "L4", {"zone": "a"}), NodeSpec(8, 1, 90 * 2**30, "H100", {"zone": "b"})


@pytest.mark.parametrize(
    ("selector", "selected"),
    [("a", [L4]), ("!a", [H100, NodeSpec(1)]), ("in(a, b)", [L4, H100]), ("!in(a,b)", [NodeSpec(1)]), ("c", [])],
)
def test_labels_select_nodes_as_in_ray(selector, selected):
    assert list(filter(ResourceRequest(label_selector={"zone": selector}).selects, (L4, H100, NodeSpec(1)))) == selected


def test_jobs_queue_for_the_hardware_they_name():
    cluster, large = Cluster((L4, H100)), ResourceRequest(1, 1, 1, 1, accelerator_type="H100")
    assert find_wait_reason(ResourceRequest(1, 1, 1, 1, accelerator_type="L4"), [large], cluster) is None
    assert str(find_wait_reason(large, [large], cluster)) == "waits for 1 H100 GPU; next in line"
    hungry = ResourceRequest(1, 1, 1, memory_bytes=60 * 2**30, label_selector={"zone": "in(a,b)"})
    assert str(find_wait_reason(hungry, [hungry], cluster)) == "waits for 60 GiB of memory; next in line"
    assert (
        parse_request(hungry.to_metadata()) == hungry
        and parse_request(large.to_metadata() | {"lmray.hardware": "[1]"}) is None
    )
    assert (
        explain_misfit(large, Cluster((L4,))) == "1 worker with 1 CPU and 1 H100 GPU each can never run on this cluster"
    )
    assert "1 with 8 CPUs and 1 L4 GPU" in describe_capacity(Cluster((L4,)))


def test_running_node_matches_a_type_that_declares_less():
    kinds = ((NodeSpec(8, 1, labels={"zone": "a"}), 2), (NodeSpec(8, 1, accelerator_type="H100"), 1))
    assert Cluster((L4, H100), kinds, is_autoscaled=True).list_possible_nodes() == (L4, H100, kinds[0][0])


def test_endpoint_with_several_models_requests_the_largest_replicas_that_always_run():
    def request(*sections: dict) -> tuple:
        models = [{"name": f"m{index}", "model": {"source": "x"}, **own} for index, own in enumerate(sections)]
        tree = {"name": "endpoint", "engine": "native", "resources": {"gpus_per_worker": 0}, "models": models}
        found = ServeJob.model_validate(tree).request_resources()
        return found.workers, found.gpus, found.parts

    gpu, idle = {"resources": {"gpus_per_worker": 1}}, {"autoscaling": {"min_replicas": 0}}
    assert request({}, {"autoscaling": {"min_replicas": 2, "max_replicas": 3}}) == (3, 0, 8)
    assert request({}, gpu, gpu, gpu | idle) == (2, 1, 8)
    assert request(idle, gpu | idle, gpu | idle) == (1, 1, 6)


def test_priority_reaches_the_queue():
    job = load("configs/train/demo.yaml")
    for priority in (-2, 5):
        changed = job.changed({"priority": priority})
        assert dump(changed) == dump(job) | {"priority": priority}
        assert parse_request(changed.request_resources().to_metadata()).priority == priority


def test_every_kind_has_a_priority_that_is_no_part_of_its_run_key():
    for kind in ("train", "evaluate", "generate", "sweep", "serve", "pipeline", "federate"):
        job = load(f"configs/{kind}/demo.yaml")
        urgent = job.changed({"priority": 3})
        assert urgent.request_resources().priority == 3, kind
        assert dump_for_run_key(urgent) == dump_for_run_key(job), kind

    sweep = load("configs/sweep/demo.yaml")
    inner = sweep.changed({"job.priority": 3})
    assert inner.request_resources().priority == 0 and dump_for_run_key(inner) == dump_for_run_key(sweep)
