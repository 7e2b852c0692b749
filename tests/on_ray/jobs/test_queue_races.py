"""Jobs that each decide for themselves, on answers that are out of date by the time they arrive."""

from __future__ import annotations

from dataclasses import replace

from hypothesis import given, settings
from hypothesis import strategies as st

from lmray.on_ray.jobs.queue import QueuePosition
from lmray.scheduling.admission import QueuedJob, QueueState
from lmray.scheduling.endpoints import Blockage, Endpoint, Replica
from lmray.scheduling.queue import Cluster, NodeSpec, ResourceRequest
from tests.unit.scheduling.waits import find_wait

CLUSTER = Cluster((NodeSpec(4),))
CHAT = Endpoint("chat", (Replica(ResourceRequest(1, 1, 1)),), spare=ResourceRequest(1, 1, 1))
PRIORITIES = st.integers(-1, 1)


class World:
    """A cluster in which other things happen, as `choices` say, between any poll and its answer."""

    def __init__(self, arrivals, choices=(), deployed=(CHAT,)):
        self.arrivals = [replace(job, id=str(index), name=str(index)) for index, job in enumerate(arrivals)]
        self.choices = list(choices)
        self.deployed = deployed
        self.jobs: dict[str, QueuedJob] = {}
        self.running: list[QueuedJob] = []
        self.order: list[str] = []
        self.peak_cpus = 0
        self._deciding = set()

    def get_state(self):
        return QueueState(tuple(self.jobs.values()), CLUSTER, self.deployed)

    def list_waiting(self):
        return [job for job in self.jobs.values() if job.id not in self.order and job.id not in self._deciding]

    def arrive(self):
        job = self.arrivals.pop(0)
        self.jobs[job.id] = job

    def finish(self, job):
        self.running.remove(job)
        del self.jobs[job.id]

    def decide(self, job):
        def poll():
            state = self.get_state()
            while self.act():
                pass
            return state

        def mark(has_started):
            self.jobs[job.id] = replace(job, has_started=has_started)

        self._deciding.add(job.id)
        may_start = QueuePosition(job, poll, mark).check() is None
        self._deciding.remove(job.id)

        if may_start:
            self.order.append(job.id)
            if not job.is_endpoint:  # which never ends
                self.running.append(job)
            self.peak_cpus = max(self.peak_cpus, sum(one.request.cpus or 0 for one in self.running))

    def act(self) -> bool:
        """Does the next of `choices`; False if that is to go on with the poll."""
        action, index = self.choices.pop() if self.choices else ("answer", 0)
        if action == "arrive" and self.arrivals:
            self.arrive()
        elif action == "decide" and (waiting := self.list_waiting()):
            self.decide(waiting[-1 - index % len(waiting)])
        elif action == "finish" and self.running:
            self.finish(self.running[index % len(self.running)])
        return action != "answer"

    def run(self):
        """Plays all choices, and then lets everything end that can."""
        while self.choices:
            self.act()
        while self.arrivals:
            self.arrive()

        while True:
            num_started = len(self.order)
            for job in reversed(self.list_waiting()):
                self.decide(job)
            if self.running:
                self.finish(self.running[0])
            elif len(self.order) == num_started:
                return self


def to_job(cpus, priority=0, kind="job", had_turn=False):
    request = ResourceRequest(1, 1, cpus, parts=2 * ("endpoint" in kind), priority=priority)
    return QueuedJob("", request, is_shared=kind == "shared", had_turn=had_turn)


JOBS = st.lists(st.builds(to_job, st.integers(1, 4), PRIORITIES, had_turn=st.booleans()), min_size=2, max_size=5)
ACTIONS = st.sampled_from(["arrive", "arrive", "decide", "decide", "decide", "answer", "answer", "finish"])
CHOICES = st.lists(st.tuples(ACTIONS, st.integers(0, 2)), min_size=10, max_size=30)


def test_urgent_job_that_comes_and_starts_during_anothers_poll_is_seen():
    choices = [("arrive", 0), ("decide", 0), ("arrive", 0), ("decide", 0)]
    world = World([to_job(3), to_job(3, priority=1)], reversed(choices)).run()
    assert (world.order, world.peak_cpus) == (["1", "0"], 3)


@settings(max_examples=150)
@given(JOBS, CHOICES)
def test_running_jobs_always_fit_and_all_that_can_fit_run(jobs, choices):
    world = World(jobs, choices).run()
    assert world.peak_cpus <= 3
    assert sorted(world.order) == [str(index) for index, job in enumerate(jobs) if job.request.cpus <= 3]


@given(st.lists(PRIORITIES, max_size=5))
def test_jobs_that_wait_together_start_by_priority_and_then_by_age(priorities):
    world = World([to_job(2, priority) for priority in priorities]).run()
    assert [int(id) for id in world.order] == sorted(range(len(priorities)), key=lambda index: -priorities[index])


KINDS = st.sampled_from(["job", "job", "job", "endpoint", "shared"])
MIXED_JOBS = st.builds(to_job, st.none() | st.integers(1, 4), PRIORITIES, KINDS, st.booleans())


@settings(max_examples=150)
@given(st.lists(MIXED_JOBS, min_size=2, max_size=6), CHOICES)
def test_no_mix_of_kinds_leaves_a_job_waiting_for_another(jobs, choices):
    world = World(jobs, choices).run()
    for job in world.list_waiting():
        assert isinstance(find_wait(job, world.get_state()), Blockage)
