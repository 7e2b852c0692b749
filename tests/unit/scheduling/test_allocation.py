"""The order of claims, case by case. `test_allocation_over_time.py` draws the cases."""

from __future__ import annotations

from dataclasses import replace

import pytest

from lmray.scheduling.admission import Turn, find_turn
from lmray.scheduling.allocation import DRIVER_BYTES, HEAD_RESERVE_BYTES, allocate
from lmray.scheduling.endpoints import Endpoint, Replica
from lmray.scheduling.line import QueueState
from lmray.scheduling.preemption import (
    PendingReplica,
    PendingWorkers,
    Rank,
    Usage,
    compute_save_deadline_s,
    is_exempt,
)
from lmray.scheduling.queue import Cluster, NodeSpec
from tests.unit.scheduling.test_preemption import NODE, NOW_S, ONE_NODE, choose, job, lease, make_state, worker
from tests.unit.scheduling.waits import find_wait

AWAKE = [Replica(worker(), "a")]


def backfilled(id, workers, *passed):
    return replace(job(id, workers, has_started=True, is_preemptible=True), passed=frozenset(passed))


def replica(rank, endpoint="chat", gpus=1):
    return PendingReplica(endpoint, worker(gpus), NOW_S, rank)


def workers_of(queued):
    return PendingWorkers(queued.id, queued.request, NOW_S)


def decide(pending, leases, *jobs, free_gpus=0, extra=()):
    return allocate(make_state(*jobs, extra=extra), Usage(pending, leases, {"a": NodeSpec(64, free_gpus)}, NOW_S))


def list_victims(allocation):
    return sorted(one.lease.id for one in allocation.preemptions)


@pytest.mark.parametrize(("rank", "num_obtainable"), [(Rank.MINIMUM, 5), (Rank.FIRST, 4), (Rank.FURTHER, 3)])
def test_a_replica_takes_only_what_comes_after_it_and_the_last_first(rank, num_obtainable):
    leases = [
        lease("1 trial", "trial", "a"),
        lease("2 backfill", "job", "a", priority=9),
        lease("3 job", "job", "a"),
        lease("4 further", "further_replica", "a"),
        lease("5 first", "first_replica", "a"),
    ]
    jobs = job("large", 8), backfilled("2 backfill", 1, "large")
    for count in range(1, 7):
        victims = list_victims(decide([replica(rank)] * count, leases, *jobs))
        assert victims == [one.id for one in leases[: min(count, num_obtainable)]]


def test_a_lower_replica_leaves_rays_queue_while_a_minimum_gets_its_room():
    older = replace(replica(Rank.FIRST, "tool"), since_s=0)
    draining = lease("old", "further_replica", "a", preempted_by="update")
    allocation = decide([older, replica(Rank.MINIMUM)], [draining])
    assert (allocation.withheld, allocation.preemptions) == ([older], [])
    assert decide([older, replica(Rank.MINIMUM, gpus=2)], [draining]).withheld == [], "the minimum cannot use it"


def test_only_a_minimum_ends_an_exemption_and_does_so_before_it_stops_a_replica():
    leases = [lease("starting", "job", "a", start_cost_s=None, started_s=NOW_S), lease("r", "further_replica", "a")]
    assert list_victims(decide([replica(Rank.MINIMUM)], leases)) == ["starting"]
    assert list_victims(decide([replica(Rank.FIRST)], leases[:1])) == []


def test_a_new_endpoint_leads_the_line():
    jobs = job("small", 1, has_started=True), job("large", 8, priority=9)
    endpoint = job("new", 1, parts=1)
    assert find_wait(endpoint, make_state(*jobs)) is None


def test_only_a_preemptible_job_backfills_and_only_past_jobs_that_take_their_room_back():
    large, small = job("large", 8), job("small", 1, is_preemptible=True)
    assert find_turn(small, make_state(large, extra=AWAKE)) == Turn(frozenset({"large"}))
    assert "behind job large" in str(find_wait(job("small", 1), make_state(large, extra=AWAKE)))
    assert find_wait(small, make_state(replace(large, request=None), extra=AWAKE)) is not None


def test_no_job_backfills_past_a_shared_job_which_would_start_on_the_same_gpus():
    jobs = job("running", 1, has_started=True), replace(job("shared", 8), is_shared=True)
    assert find_wait(job("small", 1, is_preemptible=True), make_state(*jobs)) is not None


def test_any_job_passes_a_job_that_waits_for_a_lasting_replica():
    state = QueueState((job("large", 8),), ONE_NODE, (Endpoint("chat", extra=tuple(AWAKE), lasting=tuple(AWAKE)),))
    assert find_turn(job("small", 1), state) == Turn()
    assert find_turn(job("small", 1, is_preemptible=True), state) == Turn(frozenset({"large"}))


def test_a_job_takes_its_room_back_only_from_jobs_that_passed_it():
    large, urgent = job("large", 8), job("urgent", 8, priority=5)
    small = backfilled("small", 1, "large")
    assert find_wait(large, make_state(large, small)) is None
    assert find_wait(urgent, make_state(small, urgent)) is not None

    leases = [lease("small", "job", "a"), lease("trial", "trial", "a")]
    for queued, victims in [(large, ["small", "trial"]), (urgent, [])]:
        started = replace(queued, has_started=True)
        assert list_victims(decide([workers_of(started)], leases, started, small, free_gpus=6)) == victims


def test_a_driver_that_has_had_no_turn_takes_nothing():
    assert list_victims(decide([workers_of(job("plain", 1))], [lease("trial", "trial", "a")])) == []


def test_backfill_that_has_no_workers_yet_stays_away_and_goes_back_to_the_line():
    large, small = job("large", 8, has_started=True), backfilled("small", 1, "large")
    pending = [replace(workers_of(small), since_s=0), workers_of(large)]
    allocation = decide(pending, [], small, large, free_gpus=8)
    assert (allocation.withheld, allocation.requeued) == (pending[:1], {"small": "job:large"})


def test_a_job_with_workers_of_two_sizes_is_granted_all_or_none():
    jobs = job("first", 5, has_started=True), job("second", 5, has_started=True)
    pending = [PendingWorkers(one.id, worker(gpus), NOW_S) for one in jobs for gpus in (4, 1)]
    assert decide(pending[:2], [lease("trial", "trial", "a")], *jobs).preemptions == []

    growing = QueueState(jobs, Cluster((NODE,), ((NODE, 2),), is_autoscaled=True))
    allocation = allocate(growing, Usage(pending, [], {"a": NodeSpec(64, 2)}, NOW_S))
    assert allocation.withheld == [], "the autoscaler would hear of neither job"


def test_a_claim_stays_in_rays_queue_if_it_cannot_use_the_nodes_of_a_granted_claim():
    a100, h100 = (replace(NODE, accelerator_type=name) for name in ("A100", "H100"))
    state = QueueState((), Cluster((a100,), ((h100, 1),), is_autoscaled=True))
    waking = PendingReplica("tool", worker(accelerator_type="H100"), NOW_S)
    draining = lease("old", "further_replica", "a", preempted_by="update")
    usage = Usage([waking, replica(Rank.MINIMUM)], [draining], {"a": replace(a100, gpus=0)}, NOW_S)
    assert allocate(state, usage).withheld == []


def test_backfill_leaves_the_head_to_the_job_that_it_passes():
    def starts(num_drivers):
        head = NodeSpec(0, 0, HEAD_RESERVE_BYTES + num_drivers * DRIVER_BYTES, is_head=True)
        state = QueueState((job("running", 1, has_started=True), job("large", 8)), Cluster((head, NODE)))
        return find_wait(job("small", 1, is_preemptible=True), state) is None

    assert starts(3) and not starts(2)


def test_what_a_replica_cannot_use_yet_is_lent_only_to_work_that_gives_it_back():
    jobs = job("running", 6, has_started=True), job("sweep", 1, has_started=True)
    state = make_state(*jobs, extra=[Replica(worker(4))])
    assert find_wait(job("small", 1), state) is not None
    assert find_wait(job("small", 1, is_preemptible=True), state) is None
    assert allocate(state, wanted_trials={"sweep": 3}).trials == {"sweep": 1}


def test_a_wait_names_the_holders_and_says_if_it_is_hopeless():
    running = job("running", 7, has_started=True)
    reason = str(find_wait(job("next", 2), make_state(running, extra=AWAKE)))
    assert "job running (7 GPUs), endpoint `chat` (1 GPU)" in reason

    elastic = job("elastic", 1, max_workers=8, has_started=True)
    assert "job elastic (at least 1 GPU)" in str(find_wait(job("next", 2), make_state(elastic)))

    claim = replica(Rank.FIRST, "tool")
    wait = decide([claim], [], running).claim_waits[claim]
    assert wait.is_starved and "job running (7 GPUs)" in wait.reason

    exempt = lease("running", "job", "a", started_s=NOW_S - 100)
    assert not decide([claim], [exempt], running).claim_waits[claim].is_starved, "its exemption ends soon"
    growing = QueueState((running,), Cluster((NODE,), ((NODE, 2),), is_autoscaled=True))
    assert not allocate(growing, Usage([claim], [], {}, NOW_S + 1000)).claim_waits[claim].is_starved


def test_a_slow_save_gets_its_time_runs_longer_and_is_chosen_last():
    slow = lease("slow", "job", "a", started_s=NOW_S - 5000, save_cost_s=2340.0)  # 850 GB at 350 MiB/s
    assert compute_save_deadline_s(slow) > 2 * slow.save_cost_s
    assert is_exempt(slow, now_s=NOW_S - 1000) and not is_exempt(slow, now_s=NOW_S)
    assert choose([slow, lease("quick", "job", "aaaa")], worker()) == ["quick"]
