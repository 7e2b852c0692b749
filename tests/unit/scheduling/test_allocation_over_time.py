"""`allocate` through submissions, updates, deaths and load, on a Ray that gives free GPUs to any pending claim."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field, replace
from itertools import count

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from lmray.scheduling.admission import Turn, find_turn
from lmray.scheduling.allocation import allocate
from lmray.scheduling.endpoints import LASTING_S, NODE_ID_LABEL, Endpoint, Replica
from lmray.scheduling.line import QueuedJob, QueueState
from lmray.scheduling.preemption import Lease, PendingReplica, PendingWorkers, Rank, Usage
from lmray.scheduling.queue import Cluster, NodeSpec, ResourceRequest

GPUS_PER_NODE = 4
TICK_S = 100.0
START_S = 50.0
"""So a job is exempt for two ticks."""
QUIET_TICKS = 4
MAX_TICKS = 40
INDEX = st.integers(0, 7)


def to_request(workers=1, gpus=1, **settings):
    return ResourceRequest(workers, workers, 1, gpus, **settings)


@dataclass(eq=False)
class Holding:
    """A replica, a job's workers or a borrowed trial. It is pending in Ray while it has no `node_ids`."""

    id: str
    request: ResourceRequest
    node_ids: list[str] = field(default_factory=list)
    since_s: float = 0.0
    preempted_by: str = ""


@dataclass(eq=False)
class Job:
    queued: QueuedJob
    num_wanted_trials: int
    own: Holding | None = None
    trials: list[Holding] = field(default_factory=list)


@dataclass(eq=False)
class Model:
    name: str
    request: ResourceRequest
    min_replicas: int
    target: int
    replicas: list[Holding] = field(default_factory=list)
    draining: list[Holding] = field(default_factory=list)
    held_for: str = ""
    has_had_minimum: bool = False

    def get_rank(self, replica):
        index = sorted(self.replicas, key=lambda one: not one.node_ids).index(replica)
        return Rank.MINIMUM if index < self.min_replicas else Rank.FURTHER if index else Rank.FIRST


class SharedCluster(RuleBasedStateMachine):
    @initialize(num_nodes=st.integers(1, 2), ray=st.randoms(use_true_random=True))
    def start(self, num_nodes, ray):
        self.node_ids = "ab"[:num_nodes]
        self.ray = ray
        self.now_s = 0.0
        self.ids = map(str, count())
        self.jobs: list[Job] = []
        self.models: list[Model] = []
        self.withheld = set()
        self.preemptions = Counter()
        """Of each job, since the last event."""

    # Events.

    @rule(
        workers=st.sampled_from([1, 1, 2, 3, 4, 8]),
        is_preemptible=st.sampled_from([True, True, False]),
        priority=st.sampled_from([0, 0, 1]),
        trials=st.sampled_from([0, 0, 3]),
        ticks=st.integers(0, 3),
    )
    def submit(self, workers, is_preemptible, priority, trials, ticks):
        request = to_request(workers, is_preemptible=is_preemptible, priority=priority)
        self.jobs.append(Job(QueuedJob(next(self.ids), request), trials))
        self.go_on(ticks)

    @precondition(lambda self: len(self.models) + sum(job.queued.is_endpoint for job in self.jobs) < 3)
    @rule(gpus=st.sampled_from([1, 1, 2]), min_replicas=st.integers(0, 1), ticks=st.integers(0, 3))
    def submit_endpoint(self, gpus, min_replicas, ticks):
        id = next(self.ids)
        self.jobs.append(Job(QueuedJob(id, to_request(gpus=gpus, parts=1), f"endpoint-{id}-{min_replicas}"), 0))
        self.go_on(ticks)

    @precondition(lambda self: self.models)
    @rule(index=INDEX, load=st.integers(0, 5), ticks=st.integers(0, 3))
    def change_load(self, index, load, ticks):
        model = self.models[index % len(self.models)]
        model.target = max(load, model.min_replicas)
        self.go_on(ticks)

    @precondition(lambda self: any(model.replicas for model in self.models))
    @rule(index=INDEX, is_update=st.booleans(), ticks=st.integers(0, 3))
    def lose_replica(self, index, is_update, ticks):
        """A replica that is updated drains first, and one that dies frees its GPUs without a warning."""
        models = [model for model in self.models if model.replicas]
        model = models[index % len(models)]
        replica = model.replicas.pop(0)
        if is_update and replica.node_ids:
            model.draining.append(replace(replica, preempted_by="update"))
        self.run_ray()
        self.go_on(ticks)

    @precondition(lambda self: self.list_running())
    @rule(index=INDEX, ticks=st.integers(0, 3))
    def finish(self, index, ticks):
        running = self.list_running()
        self.jobs.remove(running[index % len(running)])
        self.go_on(ticks)

    def go_on(self, ticks):
        """Lets the next event come early, or else checks the cluster once it has come to rest."""
        self.preemptions.clear()
        for _ in range(ticks):
            self.tick()
        if not ticks:
            self.settle()

    # What must hold.

    def settle(self):
        quiet_ticks = 0
        for _ in range(MAX_TICKS):
            before = self.describe()
            self.tick()
            quiet_ticks = quiet_ticks + 1 if self.describe() == before else 0
            if quiet_ticks == QUIET_TICKS:
                break
        assert quiet_ticks == QUIET_TICKS, "the cluster thrashes"
        assert max(self.preemptions.values(), default=0) <= 2, "a job thrashes"
        self.check_replicas()
        self.check_idle_gpus()

    def check_replicas(self):
        for model in self.models:
            for replica in [one for one in model.replicas if not one.node_ids]:
                rank = model.get_rank(replica)
                obtainable = self.count_free()
                for other in self.models:
                    lower = [one for one in other.replicas if other.get_rank(one) > rank]
                    obtainable += count_gpus(lower)
                for job in self.jobs:
                    obtainable += count_gpus([*job.trials, *([job.own] if job.own and job.queued.can_give_way else [])])
                assert max(obtainable.values(), default=0) < replica.request.gpus, f"{rank.name} lacks a GPU"

                # A replica of two GPUs can lose its node to a job that has waited in Ray.
                if rank == Rank.MINIMUM and all(one.request.gpus == 1 for one in self.models):
                    assert not model.has_had_minimum, "a minimum did not hold"
            model.has_had_minimum = any(one.node_ids for one in model.replicas)

    def check_idle_gpus(self):
        # The queue does not know the nodes of jobs, so it may keep two GPUs for a replica that lie on different nodes.
        pending = [one for model in self.models for one in model.replicas if not one.node_ids]
        if len(self.node_ids) > 1 and any(one.request.gpus > 1 for one in pending):
            return
        num_free = self.count_free().total()
        wanted = {job.queued.id: job.num_wanted_trials for job in self.list_running()}
        shares = allocate(self.read_state(), wanted_trials=wanted).trials
        is_shared_out = all(len(job.trials) <= shares[job.queued.id] for job in self.list_running())  # as trials end
        for job in self.jobs:
            size = job.queued.request.workers
            if job.queued.can_give_way and not job.queued.has_started:
                assert size > num_free, "a preemptible job waits beside idle GPUs"
            if job in self.list_running() and len(job.trials) < job.num_wanted_trials and is_shared_out:
                assert size > num_free, "a trial waits beside idle GPUs"

    def teardown(self):
        """Each job that fits beside the replicas gets to run, although small preemptible jobs keep coming."""
        if not hasattr(self, "jobs"):
            return
        self.go_on(0)
        while any(job.queued.is_endpoint for job in self.jobs) and self.list_running():
            self.finish(0, ticks=0)

        def list_owed():
            num_left = len(self.node_ids) * GPUS_PER_NODE - sum(one.target * one.request.gpus for one in self.models)
            return [job for job in earlier if job in self.jobs and job.queued.request.workers <= num_left]

        # Only the jobs that may hold back the earlier ones ever end. So the passing jobs must give way.
        earlier = [job for job in self.jobs if not job.queued.is_endpoint]
        while list_owed():
            self.now_s += LASTING_S
            self.submit(1, is_preemptible=True, priority=0, trials=0, ticks=0)
            ids = {job.queued.id for job in list_owed()}
            ending = [job for job in self.list_running() if job in earlier or not ids <= job.queued.passed]
            assert ending, "a job starves"
            self.jobs.remove(ending[0])
            self.go_on(0)
            assert len(self.jobs) < 60, "a job starves"

    # The drivers, and Ray.

    def tick(self):
        self.now_s += TICK_S
        self.release_preempted()
        self.scale_models()
        self.run_ray()
        for job in self.jobs:  # a driver asks for its workers a tick after its turn has come
            if job.queued.has_started and job.own is None:
                job.own = Holding(job.queued.id, job.queued.request, since_s=self.now_s)

        wanted = {job.queued.id: job.num_wanted_trials for job in self.list_running()}
        allocation = allocate(self.read_state(), self.read_usage(), wanted)
        self.obey(allocation)
        self.run_ray()
        for job in self.list_running():
            while not job.own.preempted_by and len(job.trials) < allocation.trials.get(job.queued.id, 0):
                trial = Holding(next(self.ids), job.queued.request)
                if not self.place(trial):
                    break
                job.trials.append(trial)

        for job in self.ray.sample(self.jobs, len(self.jobs)):
            if not job.queued.has_started and allocation.waits.get(job.queued.id, "blocked") is None:
                self.take_turn(job)

    def take_turn(self, job):
        turn = find_turn(job.queued, self.read_state())
        if not isinstance(turn, Turn):
            return
        if job.queued.is_endpoint:
            self.jobs.remove(job)
            min_replicas = int(job.queued.name[-1])
            self.models.append(Model(job.queued.name, replace(job.queued.request, parts=0), min_replicas, 1))
            self.scale_models()
        else:
            assert job.queued.can_give_way or not turn.passed
            job.queued = replace(job.queued, has_started=True, passed=turn.passed)

    def obey(self, allocation):
        jobs = {job.queued.id: job for job in self.jobs}
        for one in allocation.preemptions:
            if one.lease.application:
                self.stop_replica(one.lease.id, one.endpoint)
                continue
            job = jobs[one.lease.job_id]
            if one.lease.kind == "job":
                assert job.queued.can_give_way
                assert one.rank < Rank.JOB or one.endpoint in job.queued.passed, "it gives way to a job it did not pass"
                self.preemptions[job.queued.id] += 1
            for holding in (job.own, *job.trials):
                if one.lease.kind == "job" or holding.id == one.lease.id:
                    holding.preempted_by = one.endpoint

        granted = [claim for claim in allocation.granted if claim.rank < Rank.FURTHER]
        for model in self.models:
            if all(claim.owner != model.held_for for claim in granted):
                model.held_for = ""
        self.withheld = {claim.owner for claim in allocation.withheld}
        for claim in allocation.withheld:
            if claim.rank < Rank.JOB:
                self.stop_replica(claim.name, granted[0].owner)
        for id in allocation.requeued:
            self.requeue(jobs[id])

    def stop_replica(self, id, claimant):
        for model in self.models:
            for replica in [one for one in model.replicas if one.id == id]:
                assert model.get_rank(replica) != Rank.MINIMUM
                model.replicas.remove(replica)
                model.held_for = claimant
                if replica.node_ids:
                    model.draining.append(replace(replica, preempted_by=claimant))

    def release_preempted(self):
        for model in self.models:
            model.draining.clear()
        for job in self.jobs:
            job.trials = [trial for trial in job.trials if not trial.preempted_by]
            if job.own is not None and job.own.preempted_by:
                self.requeue(job)

    def requeue(self, job):
        is_at_front = job.queued.was_preempted or not job.queued.passed
        job.queued = replace(job.queued, has_started=False, was_preempted=is_at_front, passed=frozenset())
        job.own = None

    def scale_models(self):
        for model in self.models:
            model.replicas.sort(key=lambda one: not one.node_ids)
            del model.replicas[model.target :]
            while len(model.replicas) < (model.min_replicas if model.held_for else model.target):
                model.replicas.append(Holding(next(self.ids), model.request, since_s=self.now_s))

    def run_ray(self):
        pending = [one for model in self.models for one in model.replicas]
        pending += [job.own for job in self.jobs if job.own is not None and job.queued.id not in self.withheld]
        for holding in self.ray.sample(pending, len(pending)):
            if not holding.node_ids:
                self.place(holding)

    def place(self, holding):
        free = self.count_free()
        slots = [id for id in self.node_ids for _ in range(int(free[id] // holding.request.gpus))]
        if len(slots) < holding.request.workers:
            return False
        holding.node_ids = self.ray.sample(slots, holding.request.workers)
        holding.since_s = self.now_s
        return True

    # What the drivers read.

    def list_running(self):
        return [job for job in self.jobs if job.own is not None and job.own.node_ids]

    def list_holdings(self):
        holdings = [one for model in self.models for one in (*model.replicas, *model.draining)]
        return holdings + [one for job in self.jobs for one in (job.own, *job.trials) if one is not None]

    def count_free(self):
        return Counter(dict.fromkeys(self.node_ids, GPUS_PER_NODE)) - count_gpus(self.list_holdings())

    def describe(self):
        holdings = [(one.id, tuple(one.node_ids), one.preempted_by) for one in self.list_holdings()]
        return holdings, [job.queued for job in self.jobs]

    def read_state(self):
        endpoints = []
        for model in self.models:
            in_order = sorted(model.replicas, key=lambda one: not one.node_ids) + model.draining
            replicas = [Replica(model.request, one.node_ids[0] if one.node_ids else None) for one in in_order]
            kept = [*replicas[: min(model.min_replicas, len(model.replicas))], Replica(model.request)]
            extra = replicas[len(kept) - 1 :]
            old = [one for one in model.replicas if one.node_ids and self.now_s - one.since_s >= LASTING_S]
            lasting = Counter(Replica(model.request, one.node_ids[0]) for one in old) & Counter(extra)
            minimum = tuple(kept[: model.min_replicas])
            endpoints.append(Endpoint(model.name, minimum, model.request, tuple(extra), tuple(lasting.elements())))
        nodes = tuple(NodeSpec(64, GPUS_PER_NODE, labels={NODE_ID_LABEL: id}) for id in self.node_ids)
        return QueueState(tuple(job.queued for job in self.jobs), Cluster(nodes), tuple(endpoints))

    def read_usage(self):
        pending = []
        leases = []
        for model in self.models:
            for replica in model.replicas:
                rank = model.get_rank(replica)
                if not replica.node_ids:
                    claim = PendingReplica(model.name, replica.request, replica.since_s, rank, model.name, replica.id)
                    pending.append(claim)
                elif rank != Rank.MINIMUM:
                    kind = "first_replica" if rank == Rank.FIRST else "further_replica"
                    leases.append(to_lease(replica, model.name, kind, application=model.name))
            leases += [to_lease(one, model.name, "further_replica") for one in model.draining]

        for job in self.jobs:
            leases += [to_lease(trial, job.queued.id, "trial") for trial in job.trials]
            if job.own is not None and not job.own.node_ids:
                pending.append(PendingWorkers(job.queued.id, job.own.request, job.own.since_s))
            elif job.own is not None and job.queued.can_give_way:
                leases.append(to_lease(job.own, job.queued.id, "job"))

        free = self.count_free()
        return Usage(pending, leases, {id: NodeSpec(64, free[id]) for id in self.node_ids}, self.now_s)


def count_gpus(holdings):
    return Counter(id for one in holdings for id in one.node_ids * int(one.request.gpus))


def to_lease(holding, owner, kind, **facts):
    workers = tuple(Replica(to_request(gpus=holding.request.gpus), id) for id in holding.node_ids)
    priority = holding.request.priority
    return Lease(holding.id, owner, kind, workers, priority, holding.since_s, START_S, holding.preempted_by, **facts)


TestSharedCluster = SharedCluster.TestCase
TestSharedCluster.settings = settings(max_examples=25, stateful_step_count=20, deadline=None, derandomize=True)


@pytest.mark.slow
class TestSharedClusterForLonger(SharedCluster.TestCase):
    settings = settings(max_examples=500, stateful_step_count=30, deadline=None, derandomize=True)
