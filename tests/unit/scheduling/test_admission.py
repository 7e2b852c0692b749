"""Endpoints keep their minimum, jobs share the rest, and waiting jobs start by priority."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lmray.scheduling.admission import QueuedJob, QueueState, is_skipped
from lmray.scheduling.endpoints import NODE_ID_LABEL, Blockage, Capacity, Endpoint, Replica
from lmray.scheduling.queue import Cluster, FreeResources, NodeSpec, ResourceRequest, count_cores
from tests.unit.scheduling.waits import find_wait

FOUR = Cluster((NodeSpec(4),))


def job(id, cpus, *, gpus=0, workers=1, max_workers=None, priority=0, parts=0, **facts):
    request = ResourceRequest(workers, max_workers or workers, cpus, gpus, parts, priority=priority)
    return QueuedJob(id, request, name=id, **facts)


def endpoint(cpus, gpus=0, *, node_ids=(None,), name="chat"):
    one = ResourceRequest(1, 1, cpus, gpus)
    return Endpoint(name, tuple(Replica(one, id) for id in node_ids), spare=one)


def list_startable(*jobs, cluster=FOUR, deployed=()):
    state = QueueState(jobs, cluster, tuple(deployed))
    return [one.id for one in jobs if not one.has_started and find_wait(one, state) is None]


def test_job_that_cannot_fit_beside_an_endpoint_names_it_and_blocks_nobody():
    node = Cluster((NodeSpec(64, 8),))
    large, small = job("large", None, gpus=1, workers=8), job("small", 8, gpus=1)
    state = QueueState((large, small), node, (endpoint(8, 1), endpoint(8, 1, node_ids=(), name="idle")))

    reason = str(find_wait(large, state))
    assert is_skipped(reason) and "8 workers" in reason and "`chat` holds 8 CPUs and 1 GPU" in reason
    assert "idle" not in reason
    assert find_wait(small, state) is None

    assert find_wait(large, replace(state, deployed=())) is None
    assert find_wait(large, replace(state, cluster=Cluster(node.nodes * 2))) is None
    assert find_wait(large, replace(state, cluster=Cluster(node.nodes, ((node.nodes[0], 2),), True))) is None


def test_job_whose_nodes_are_gone_blocks_nobody():
    assert list_startable(job("large", 8), job("small", 1)) == ["small"]


def test_replicas_count_on_their_own_nodes():
    nodes = Cluster(tuple(NodeSpec(4, labels={NODE_ID_LABEL: id}) for id in "ab"))
    assert list_startable(job("whole", 4), cluster=nodes, deployed=[endpoint(1, node_ids="aa")]) == ["whole"]
    assert list_startable(job("whole", 4), cluster=nodes, deployed=[endpoint(1, node_ids="ab")]) == []


def test_fractions_of_a_gpu_add_up():
    cluster = Cluster((NodeSpec(4, 1),))
    assert list_startable(job("rest", 1, gpus=0.1), cluster=cluster, deployed=[endpoint(1, 0.9)]) == ["rest"]


def test_endpoint_counts_once_and_as_it_is_deployed():
    starting, three = job("chat", 2, parts=1, has_started=True), job("three", 3)
    assert isinstance(find_wait(three, QueueState((starting, three), FOUR)), Blockage)
    assert list_startable(starting, three, deployed=[endpoint(1)]) == ["three"], "it was updated to one core"
    assert list_startable(starting, job("four", 4), deployed=[endpoint(2, node_ids=())]) == ["four"], "or to zero"
    assert list_startable(job("chat", 4, parts=1), deployed=[endpoint(4)]) == ["chat"], "its job adopts it"


def test_waiting_endpoint_leads_the_line_and_holds_nothing():
    running, waiting = job("running", 2, has_started=True), job("second", 3, parts=1)
    assert list_startable(running, waiting, job("small", 1)) == []
    assert list_startable(running, waiting, job("urgent", 2, priority=1)) == []
    assert list_startable(waiting, job("small", 1), deployed=[endpoint(2)]) == ["small"], "it can never fit"


def test_job_without_cores_leaves_room_for_a_spare_replica_which_others_may_use():
    jobs = job("whole", None), job("small", 1), job("next", 1)
    assert list_startable(*jobs, deployed=[endpoint(1)]) == ["whole", "small"]


@pytest.mark.parametrize(
    ("nodes", "held", "request_", "cores"),
    [
        ([NodeSpec(4)], endpoint(1), ResourceRequest(1, 1, None), 2),
        ([NodeSpec(4)], endpoint(2), ResourceRequest(1, 1, None), 2),  # the spare would take all
        ([NodeSpec(64)], endpoint(30), ResourceRequest(1, 1, None), 34),  # or most
        ([NodeSpec(4)], endpoint(1, node_ids=()), ResourceRequest(1, 1, None), 3),  # room to wake from zero
        ([NodeSpec(64)] * 2, endpoint(63), ResourceRequest(1, 1, None), 64),  # a full node does not shrink the job
        ([NodeSpec(64, 8)], endpoint(8, 1), ResourceRequest(7, 7, None, 1), 8),  # no GPU is left for a spare
        ([NodeSpec(16)], endpoint(2), ResourceRequest(1, 4, None), 3),  # the trials of a sweep
    ],
)
def test_share_of_the_cores_that_are_left(nodes, held, request_, cores):
    assert Capacity(Cluster(tuple(nodes)), [held]).share_cores(request_, count_cores(request_, nodes)) == cores


@given(
    st.lists(st.builds(NodeSpec, st.integers(0, 12), st.integers(0, 2)), min_size=1, max_size=3),
    st.lists(st.builds(endpoint, st.integers(1, 5), st.integers(0, 1)), max_size=3),
    st.builds(ResourceRequest, st.integers(1, 3), st.integers(3, 4), st.none(), st.integers(0, 1)),
    st.integers(1, 12),
)
def test_share_fits_whenever_the_queue_lets_the_job_start(nodes, endpoints, request, max_cores):
    """Whatever a driver would take without endpoints: that of a sweep has its own formula."""
    capacity = Capacity(Cluster(tuple(nodes)), endpoints)
    cores = capacity.share_cores(request, min(max_cores, count_cores(request, nodes)))
    assert 1 <= cores <= capacity.share_cores(request, count_cores(request, nodes))
    assert FreeResources(capacity.left).take(replace(request, cpus=cores)) == capacity.can_fit(request)


def test_priority_orders_waiting_jobs_and_preempts_nothing():
    low, first, second = job("low", 4, priority=-1), job("first", 4), job("second", 4)
    urgent = job("urgent", 4, priority=5)
    assert list_startable(low, first, second, urgent) == ["urgent"]
    assert list_startable(low, first, second) == ["first"]
    assert list_startable(replace(low, has_started=True), first, urgent) == []
    assert list_startable(first, replace(urgent, has_started=True)) == []
    assert str(find_wait(low, QueueState((low, first, second, urgent), FOUR))).endswith("2 ahead in the queue")


def test_job_does_not_start_first_if_that_would_take_the_place_of_one_ahead():
    assert list_startable(job("first", 1), job("elastic", 1, max_workers=4)) == ["first"]
    assert list_startable(job("first", 1), job("second", 3)) == ["first", "second"]


def test_priority_does_not_pass_a_job_whose_own_is_not_known_yet():
    jobs = job("first", 1), QueuedJob("plain", None), job("urgent", 1, priority=1)
    assert find_wait(jobs[2], QueueState(jobs, FOUR)) is not None
    assert find_wait(jobs[0], QueueState(jobs, FOUR)) is None


def test_shared_job_waits_for_jobs_but_not_for_endpoints_or_jobs_that_they_block():
    shared, deployed = job("shared", None, is_shared=True), [endpoint(4)]
    assert list_startable(job("blocked", 1), shared, deployed=deployed) == ["shared"]
    assert list_startable(job("other", 1, is_shared=True, has_started=True), shared, deployed=deployed) == []


def test_unknown_node_types_admit_one_oversized_job_at_a_time():
    growing = Cluster(FOUR.nodes, is_autoscaled=True)
    assert list_startable(job("large", 4), job("next", 1), cluster=growing, deployed=[endpoint(1)]) == ["large"]


@pytest.mark.parametrize("is_autoscaled", [False, True])
def test_resumed_jobs_that_had_their_turn_go_ahead_of_every_priority(is_autoscaled):
    cluster = Cluster(FOUR.nodes, is_autoscaled=is_autoscaled)
    ran, chat = job("ran", 4, priority=2, had_turn=True), job("chat", 1, parts=1, priority=-1, had_turn=True)
    urgent = job("urgent", 4, priority=5)
    assert list_startable(urgent, ran, chat, cluster=cluster) == ["chat"]
    assert list_startable(urgent, replace(chat, has_started=True), cluster=cluster) == []
    assert list_startable(urgent, ran) == ["ran"]


def test_started_job_that_only_unknown_nodes_could_fit_beside_an_endpoint_blocks_nobody():
    growing, large, small = Cluster(FOUR.nodes, is_autoscaled=True), job("large", 4, has_started=True), job("small", 1)
    assert list_startable(large, small, cluster=growing, deployed=[endpoint(1)]) == ["small"]
    assert "`chat` holds 1 CPU" in str(Capacity(growing, [endpoint(1)]).find_blockage(large.request))
    assert list_startable(job("larger", 8, has_started=True), small, cluster=growing) == [], "new nodes are for it"


def test_cluster_of_listed_hosts_is_fixed_once_all_have_joined():
    joining, large = Cluster(FOUR.nodes, is_autoscaled=True, max_nodes=2), job("large", 4)
    assert find_wait(large, QueueState((large,), joining, (endpoint(1),))) is None
    assert isinstance(find_wait(large, QueueState((large,), replace(joining, max_nodes=1), (endpoint(1),))), Blockage)
