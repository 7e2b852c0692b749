"""Jobs begin in order, as many side by side as fit, and what can never fit is known at once."""

from __future__ import annotations

import ast
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

import lmray.scheduling.queue
from lmray.job import load
from lmray.resources.capacity import cores_for
from lmray.scheduling.queue import Cluster, Machine, Needs, count_cores, needs, offered, read_needs, refusal, turn


def takes(cpus, gpus=0, *, workers=1, most=None):
    return Needs(workers, most or workers, cpus, gpus)


def two_cores(**fields):
    return Cluster((Machine(2),), **fields)


SMALL = st.builds(takes, st.integers(1, 3), st.integers(0, 1), workers=st.integers(1, 3))
MACHINES = st.lists(st.builds(Machine, st.integers(0, 4), st.integers(0, 2)), min_size=1, max_size=4).map(tuple)


def test_jobs_begin_in_order_as_many_as_fit():
    queue = [takes(1)] * 4
    waits = [turn(one, queue[:place], two_cores()) for place, one in enumerate(queue)]
    assert [str(one) for one in waits] == [
        "None",
        "None",
        "waits for 1 CPU; next in line",
        "waits for 1 CPU; 1 before it",
    ]


def test_a_small_job_does_not_overtake_a_large_one():
    assert turn(takes(1), [takes(1), takes(2)], two_cores()) is not None
    assert turn(takes(1), [takes(2)], Cluster((Machine(2), Machine(1)))) is None


def test_it_says_what_there_is_too_little_of():
    machines = (Machine(8, 2),)
    assert str(turn(takes(1, 2), [takes(1, 1), takes(1, 2)], Cluster(machines))) == "waits for 2 GPUs; 1 before it"
    assert "waits for 6 CPUs" in str(turn(takes(3, 1, workers=2), [takes(4)], Cluster(machines)))


def test_a_job_that_has_yet_to_say_what_it_needs_is_waited_for():
    assert turn(takes(1), [None], two_cores()) is not None
    assert turn(takes(1), [Needs()], two_cores()) is None, "what needs nothing is in nobody's way"


def test_a_job_that_takes_more_where_there_is_room_has_taken_it():
    grows = takes(1, workers=1, most=4)
    assert turn(takes(1), [grows], two_cores()) is not None
    assert turn(grows, [takes(1)], two_cores()) is None, "it begins with the fewest"


def test_workers_without_a_number_of_cores_share_the_smallest_machine():
    whole = takes(None)
    assert str(turn(whole, [takes(1)], two_cores())) == "waits for 2 CPUs; next in line"
    assert turn(takes(1, 1), [whole], Cluster((Machine(2), Machine(8, 1)))) is None, "GPUs are left to who needs them"


@given(MACHINES, st.integers(1, 5), st.integers(0, 2))
def test_they_share_as_a_run_plans_it(machines, workers, gpus):
    assert count_cores(takes(None, gpus, workers=workers), machines) == cores_for(
        machines, workers=workers, gpus=gpus
    ) or (
        not any(one.cpus and one.gpus >= gpus for one in machines)  # nothing runs there
    )


@given(st.lists(SMALL, max_size=6), SMALL, MACHINES)
def test_nobody_overtakes_and_nobody_waits_alone(before, own, machines):
    cluster = Cluster(machines)
    if turn(own, before, cluster) is None:
        assert all(turn(one, before[:place], cluster) is None for place, one in enumerate(before))
    if refusal(own, cluster) is None:
        assert turn(own, [], cluster) is None


def test_what_never_fits_is_refused_with_the_numbers():
    nodes = Cluster((Machine(0), Machine(8, 2), Machine(8, 2), Machine(4)))
    assert refusal(takes(1, 2, workers=2), nodes) is None
    assert refusal(takes(1, 2, workers=3), nodes) == "3 workers with 1 CPU and 2 GPUs each can never run there"
    assert refusal(takes(16), nodes) == "1 worker with 16 CPUs each can never run there"
    assert offered(nodes) == "4 machine(s), the largest: 2 with 8 CPUs and 2 GPUs, 1 with 4 CPUs"
    assert offered(Cluster((Machine(0),))) == "no machine with a core"


def test_what_an_autoscaler_may_add_counts():
    head, large = Machine(0), Machine(8, 4)
    cluster = Cluster((head, large), added=((large, 2),), grows=True)
    assert refusal(takes(8, 4, workers=2), cluster) is None and refusal(takes(8, 4, workers=3), cluster)
    assert turn(takes(8, 4), [takes(8, 4)], cluster) is None
    assert offered(cluster).endswith("2 with 8 CPUs and 4 GPUs; those that the autoscaler may add are among them")
    assert refusal(takes(1, workers=2), Cluster((head,), added=((Machine(1), 2**31),), grows=True)) is None


def test_where_nobody_knows_what_may_come_one_job_at_a_time_asks_for_more():
    cluster = two_cores(grows=True)
    assert refusal(takes(64), cluster) is None
    assert turn(takes(64), [takes(1)], cluster) is None
    assert str(turn(takes(1), [takes(1), takes(64)], cluster)) == "waits for 1 CPU; 1 before it"


@given(SMALL | st.just(takes(None)) | st.just(Needs()))
def test_needs_are_read_as_they_were_told(own):
    assert read_needs({"other": "x", **own.told()}) == own


@pytest.mark.parametrize("metadata", [None, {}, {"lmray.workers": "1"}, {**Needs().told(), "lmray.gpus": "many"}])
def test_metadata_without_needs(metadata):
    assert read_needs(metadata) is None


@pytest.mark.parametrize(
    ("name", "changes", "expected"),
    [
        ("train", {}, takes(None)),
        ("train", {"resources.workers": {"min": 1, "max": 4}, "resources.cpus_per_worker": 2}, takes(2, most=4)),
        ("train", {"resources.workers": 2, "resources.gpus_per_worker": 1}, takes(None, 1, workers=2)),
        ("evaluate", {}, takes(None)),
        ("generate", {"resources.cpus_per_worker": 1}, takes(1, workers=2)),
        ("sweep", {"max_concurrent_trials": 3, "job.resources.cpus_per_worker": 1}, takes(1, most=3)),
        ("sweep", {"job.resources.gpus_per_worker": 0.5}, takes(None, 0.5, most=2)),
        ("sweep", {"job.resources.workers": 2, "job.sharding": "ddp"}, takes(None, workers=2, most=4)),
        ("serve", {"autoscaling.max_replicas": 4}, Needs(1, 1, None, 0, parts=4)),
        ("serve", {"autoscaling": {"min_replicas": 2, "max_replicas": 2}}, Needs(2, 2, None, 0, parts=2)),
        ("pipeline", {}, takes(None)),
        ("pipeline", {"steps.train.job.resources.gpus_per_worker": 1}, takes(2, 1)),
    ],
)
def test_what_jobs_need(name, changes, expected):
    assert needs(load(f"configs/{name}/demo.yaml").changed(changes)) == expected


def test_a_pipeline_needs_what_its_largest_step_does():
    train = load("configs/train/demo.yaml")
    jobs = [
        train.changed({"resources": resources}) for resources in ({"cpus_per_worker": 4}, {"gpus_per_worker": 1}, {})
    ]
    steps = {str(place): SimpleNamespace(job=job) for place, job in enumerate([*jobs, None])}
    assert needs(SimpleNamespace(kind="pipeline", steps=steps)) == takes(None, 1)
    assert needs(SimpleNamespace(kind="pipeline", steps={"promote": steps["3"]})) == Needs()


def test_it_needs_the_standard_library_only():
    tree = ast.parse(Path(lmray.scheduling.queue.__file__).read_text(encoding="utf-8"))
    found = {
        node.module.partition(".")[0] for node in ast.walk(tree) if isinstance(node, ast.ImportFrom) if node.module
    }
    assert found <= set(sys.stdlib_module_names)


L4, H100 = Machine(8, 1, 30 * 2**30, "L4", {"zone": "a"}), Machine(8, 1, 90 * 2**30, "H100", {"zone": "b"})


@pytest.mark.parametrize(
    ("selector", "selected"),
    [("a", [L4]), ("!a", [H100, Machine(1)]), ("in(a, b)", [L4, H100]), ("!in(a,b)", [Machine(1)]), ("c", [])],
)
def test_labels_select_nodes_as_in_ray(selector, selected):
    assert list(filter(Needs(label_selector={"zone": selector}).selects, (L4, H100, Machine(1)))) == selected


def test_jobs_queue_for_the_hardware_they_name():
    cluster, large = Cluster((L4, H100)), Needs(1, 1, 1, 1, accelerator_type="H100")
    assert turn(Needs(1, 1, 1, 1, accelerator_type="L4"), [large], cluster) is None
    assert str(turn(large, [large], cluster)) == "waits for 1 H100 GPU; next in line"
    hungry = Needs(1, 1, 1, memory_bytes=60 * 2**30, label_selector={"zone": "in(a,b)"})
    assert str(turn(hungry, [hungry], cluster)) == "waits for 60 GiB of memory; next in line"
    assert read_needs(hungry.told()) == hungry and read_needs(large.told() | {"lmray.hardware": "[1]"}) is None
    assert refusal(large, Cluster((L4,))) == "1 worker with 1 CPU and 1 H100 GPU each can never run there"
    assert "1 with 8 CPUs and 1 L4 GPU" in offered(Cluster((L4,)))


def test_a_running_node_counts_as_one_of_the_type_that_declares_less():
    kinds = ((Machine(8, 1, labels={"zone": "a"}), 2), (Machine(8, 1, accelerator_type="H100"), 1))
    assert Cluster((L4, H100), kinds, grows=True).all() == (L4, H100, kinds[0][0])
