"""Just enough work gives way to a waiting replica, the cheapest first, and the replica gets what was freed."""

from __future__ import annotations

from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from lmray.scheduling.admission import QueuedJob, QueueState, share_idle_room
from lmray.scheduling.endpoints import NODE_ID_LABEL, Endpoint, Replica
from lmray.scheduling.preemption import NODE_WAIT_S, Lease, PendingReplica, Usage, compute_save_deadline_s, grant_claims
from lmray.scheduling.queue import Cluster, NodeSpec, ResourceRequest, parse_request
from tests.unit.scheduling.waits import find_wait

NOW_S = 10_000.0
NODE = NodeSpec(64, 8)
ONE_NODE = Cluster((replace(NODE, labels={NODE_ID_LABEL: "a"}),))


def worker(gpus=1, **settings):
    return ResourceRequest(1, 1, 1, gpus, **settings)


def lease(id, kind, node_ids, *, job_id=None, start_cost_s=60.0, **facts):
    workers = tuple(Replica(worker(), node_id) for node_id in node_ids)
    return Lease(id, job_id or id, kind, workers, start_cost_s=start_cost_s, **facts)


def choose(leases, *requests, free=None, cluster=None, waited_s=0.0):
    free = {"a": NodeSpec(8), "b": NodeSpec(8)} | (free or {})
    pending = [PendingReplica("chat", request, NOW_S - waited_s) for request in requests]
    chosen = grant_claims(Usage(pending, leases, free, NOW_S), cluster or Cluster((NODE, NODE))).preemptions
    return sorted(preemption.lease.id for preemption in chosen)


def test_borrowed_resources_go_first_and_then_the_lowest_priority():
    leases = [
        lease("4 high", "job", "a", priority=1),
        lease("3 low", "job", "b", priority=-1),
        lease("2 extra", "extra_workers", "a", priority=5),
        lease("1 trial", "trial", "b", priority=9),
    ]
    for count in range(6):
        assert choose(leases, *[worker()] * count) == ["1 trial", "2 extra", "3 low", "4 high"][:count]


def test_gpus_are_freed_on_one_node_or_not_at_all():
    apart = [lease("first", "trial", "a"), lease("second", "trial", "b")]
    assert choose(apart, worker(2)) == []
    assert choose(apart, worker(2), free={"b": NodeSpec(8, 1)}) == ["second"]
    assert choose([*apart, lease("job", "job", "a")], worker(2)) == ["first", "job"]


def test_victim_is_spared_if_a_larger_victim_frees_enough():
    leases = [lease("trial", "trial", "a"), lease("job", "job", "aaaa")]
    assert choose(leases, worker(2)) == ["job"]
    assert choose(leases, worker(), worker()) == ["job"]


def test_small_replica_is_not_counted_into_what_is_freed_for_a_large_replica():
    leases = [lease("large", "trial", "bbbb"), lease("small", "trial", "b")]
    requests = worker(), worker(4), worker(4)
    free = {"a": NodeSpec(8, 7)}
    assert choose(leases, *requests, free=free) == ["large"]
    assert choose([replace(leases[0], preempted_by="chat"), leases[1]], *requests, free=free) == []


def test_smaller_and_then_younger_job_goes():
    leases = [
        lease("large", "job", "aabb", started_s=9),
        lease("old", "job", "a"),
        lease("new", "job", "b", started_s=5),
    ]
    assert choose(leases, worker()) == ["new"]


def test_job_takes_its_other_leases_with_it():
    leases = [lease("sweep", "job", "a"), lease("trial", "trial", "a", job_id="sweep")]
    assert choose(leases, worker(2)) == ["sweep"]


def test_replica_across_nodes_gets_all_its_nodes_or_none():
    spanning = ResourceRequest(2, 2, 1, 8)
    leases = [lease("first", "job", "a" * 8), lease("second", "job", "b" * 8)]
    assert choose(leases, spanning) == ["first", "second"]
    assert choose(leases[:1], spanning) == []


def test_only_nodes_that_the_replica_can_use_are_freed():
    leases = [lease("trial", "trial", "a"), lease("job", "job", "b"), lease("lost", "trial", "z")]
    assert choose(leases, worker(accelerator_type="H100"), free={"b": NodeSpec(8, accelerator_type="H100")}) == ["job"]


def test_minimum_running_time_and_deadline_grow_with_the_start():
    small = lease("small", "job", "a", started_s=NOW_S - 600, start_cost_s=60.0)
    large = replace(small, start_cost_s=400.0)
    starting = replace(small, start_cost_s=None)
    assert choose([small], worker()) == ["small"]
    assert choose([large], worker()) == choose([starting], worker()) == []
    assert choose([replace(starting, started_s=0)], worker()) == ["small"], "its start hangs"
    assert compute_save_deadline_s(large) > compute_save_deadline_s(small) > 0


def test_node_that_may_come_is_awaited_for_a_while():
    leases = [lease("job", "job", "a" * 8)]
    growing = Cluster((NODE, NODE), ((NODE, 3),), is_autoscaled=True)
    assert choose(leases, worker(8), cluster=growing) == []
    assert choose(leases, worker(8), cluster=growing, waited_s=NODE_WAIT_S) == ["job"]
    assert choose(leases, worker(8), worker(8), cluster=growing) == ["job"], "only one node can come"
    assert choose(leases, worker(8), cluster=replace(growing, node_types=((NODE, 2),))) == ["job"]


HOLDINGS = st.lists(st.tuples(st.sampled_from(["trial", "job"]), st.text("ab", min_size=1, max_size=4)), max_size=6)


@given(HOLDINGS, st.integers(1, 4), st.integers(1, 3))
def test_choice_frees_all_that_can_fit_and_no_more(holdings, gpus, num_replicas):
    leases = [lease(str(index), kind, node_ids) for index, (kind, node_ids) in enumerate(holdings)]

    def count_fitting(ids):
        node_ids = "".join(holdings[int(id)][1] for id in ids)
        return min(num_replicas, node_ids.count("a") // gpus + node_ids.count("b") // gpus)

    requests = [worker(gpus)] * num_replicas
    chosen = set(choose(leases, *requests))
    assert count_fitting(chosen) == count_fitting(one.id for one in leases)
    assert all(count_fitting(chosen - {id}) < count_fitting(chosen) for id in chosen)

    told = [replace(one, preempted_by="chat") if one.id in chosen else one for one in leases]
    assert choose(told, *requests) == []


def job(id, workers, *, has_started=False, was_preempted=False, max_workers=None, **settings):
    request = ResourceRequest(workers, max_workers or workers, 1, 1, **settings)
    assert parse_request(request.to_metadata()) == request
    return QueuedJob(id, request, id, has_started, was_preempted=was_preempted)


def make_state(*jobs, extra=()):
    return QueueState(jobs, ONE_NODE, (Endpoint("chat", extra=tuple(extra)),))


def list_startable(*jobs, extra=()):
    return [one.id for one in jobs if not one.has_started and find_wait(one, make_state(*jobs, extra=extra)) is None]


def test_no_job_is_admitted_into_what_a_replica_has_or_awaits():
    jobs = job("running", 6, has_started=True), job("next", 2)
    assert list_startable(*jobs) == ["next"]
    assert list_startable(*jobs, extra=[Replica(worker(), "a")]) == []
    assert list_startable(*jobs, extra=[Replica(worker())]) == []
    assert list_startable(*jobs, extra=[Replica(worker(4))]) == [], "the replica collects GPUs as jobs end"
    assert list_startable(*jobs, extra=[Replica(worker(16))]) == ["next"], "the replica can never fit"


def test_replica_that_waits_for_gpus_holds_back_no_job_on_cpus():
    on_cpus = QueuedJob("cpus", ResourceRequest(1, 1, 4))
    assert list_startable(job("running", 8, has_started=True), on_cpus, extra=[Replica(worker())]) == ["cpus"]


def test_preempted_job_waits_at_the_front_of_its_priority():
    preempted = job("preempted", 8, was_preempted=True)
    assert list_startable(job("older", 8), preempted) == ["preempted"]
    assert list_startable(preempted, job("urgent", 8, priority=1)) == ["urgent"]


def test_a_preemption_never_moves_a_resumed_job_back():
    resumed = replace(job("resumed", 8), had_turn=True)
    for other in (job("other", 8, priority=1), replace(job("other", 8), had_turn=True)):
        assert list_startable(resumed, other) == ["resumed"]
        assert list_startable(replace(resumed, was_preempted=True), other) == ["resumed"]


def test_new_endpoint_waits_only_for_what_cannot_be_taken():
    new = job("new", 1, parts=1)
    assert list_startable(job("train", 8, has_started=True), new) == []
    assert list_startable(job("sweep", 1, max_workers=8, has_started=True), new) == []
    assert list_startable(job("train", 8, has_started=True, is_preemptible=True), new) == ["new"]
    assert list_startable(job("train", 1, max_workers=8, has_started=True, is_elastic=True), new) == ["new"]


def test_sweeps_share_what_jobs_and_replicas_leave():
    sweeps = job("a", 1, has_started=True), job("b", 1, has_started=True)
    wanted = {"a": 7, "b": 7}
    assert share_idle_room(make_state(*sweeps), wanted) == {"a": 3, "b": 3}
    assert share_idle_room(make_state(*sweeps), {"a": 1, "b": 7}) == {"a": 1, "b": 5}
    assert share_idle_room(make_state(*sweeps, job("next", 4)), wanted) == {"a": 1, "b": 1}
    assert share_idle_room(make_state(*sweeps, extra=[Replica(worker(2))]), wanted) == {"a": 2, "b": 2}
    assert share_idle_room(make_state(sweeps[0], job("b", 1, has_started=True, priority=1)), wanted) == {"a": 0, "b": 6}


def test_sweep_borrows_what_the_line_cannot_use_yet():
    state = make_state(job("sweep", 1, has_started=True), job("large", 8), job("behind", 2))
    assert share_idle_room(state, {"sweep": 9}) == {"sweep": 7}
