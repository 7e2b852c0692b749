"""Leases and notices between the drivers of jobs and of endpoints, on a fake key-value store. No Ray runs."""

from __future__ import annotations

import os
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import ray
import ray.train

from lmray.launcher.preemption import INBOX_VARIABLE, Notice, NoticeInbox
from lmray.on_ray import private
from lmray.on_ray.capacity import claimant, reservation
from lmray.on_ray.capacity.claimant import LINGER_S
from lmray.on_ray.gc import remove_submission_files
from lmray.on_ray.leasing import lease_board
from lmray.on_ray.leasing.job_leases import WorkerLeases
from lmray.on_ray.leasing.lease_board import is_replica_waiting, make_post_id, read_leases
from lmray.on_ray.leasing.leases import LeaseHolder
from lmray.on_ray.serve import preemptor
from lmray.on_ray.serve.preemptor import Preemptor, can_free, list_waiting_replicas
from lmray.on_ray.train import shrinking
from lmray.scheduling.endpoints import Replica
from lmray.scheduling.queue import Cluster, NodeSpec, ResourceRequest
from lmray.store.runs.storage import FolderRunStorage
from tests.on_ray.serve.fake_cluster import FakeCluster
from tests.on_ray.serve.test_replica_ranks import model, to_details

GPU = ResourceRequest(1, 1, 1, 1)
WORKER = Replica(GPU, "n")


class World(FakeCluster):
    """One full node, and a clock."""

    now_s = 0.0

    def add_job(self, **kinds):
        holder = LeaseHolder("job", make_post_id(), 0, clock=lambda: self.now_s)
        for name, kind in kinds.items():
            holder.hold(name, kind, [WORKER])
            holder.mark_working(name)
        holder.sync()
        return holder

    def add_endpoint(self, waiting, name="chat", **options):
        return Preemptor(name, waiting.copy, clock=lambda: self.now_s, **options)

    def poll(self, *endpoints, times=3):
        """Returns the endpoints of all notices."""
        for _ in range(times):
            self.now_s += 1
            for endpoint in endpoints:
                endpoint.poll()
        return sorted(lease.preempted_by for lease in read_leases() if lease.preempted_by)


@pytest.fixture
def world(monkeypatch):
    made = World()
    for name in ("read_value", "write_value", "list_keys", "delete_values", "is_driver_alive"):
        monkeypatch.setattr(private, name, getattr(made, name))
    monkeypatch.setattr(ray, "get_runtime_context", lambda: SimpleNamespace(get_job_id=lambda: made.driver))
    monkeypatch.setattr(claimant, "read_free_nodes", lambda: {"n": NodeSpec(0, 0)})
    monkeypatch.setattr(claimant, "read_cluster", lambda: Cluster((NodeSpec(4, 4),)))
    monkeypatch.setattr(claimant, "get_job_api", lambda: None)
    monkeypatch.setattr(private, "read_serve_details", dict)
    monkeypatch.setattr(private, "get_serve_controller", Mock(side_effect=ValueError))
    monkeypatch.setattr(preemptor, "placement_group_table", dict)
    monkeypatch.setattr(lease_board, "FRESH_S", 0)
    return made


def test_one_replica_costs_one_trial_although_rays_view_lags(world):
    sweep = world.add_job(a="trial", b="trial")
    waiting = {"replica": GPU}
    endpoint = world.add_endpoint(waiting)
    assert world.poll(endpoint, times=1) == [] and is_replica_waiting(), "jobs first withdraw their requests"
    assert world.poll(endpoint) == ["chat"]

    sweep.sync()
    (name,) = sweep.get_notices()
    sweep.release(name)
    sweep.sync()
    assert world.poll(endpoint) == [] and is_replica_waiting()

    world.now_s += LINGER_S
    assert world.poll(endpoint) == ["chat"], "something else has taken the GPU"
    waiting.clear()
    world.poll(endpoint)
    assert not is_replica_waiting()


def test_two_endpoints_do_not_count_on_the_same_lease(world):
    world.add_job(a="trial", b="trial", c="trial")
    assert world.poll(world.add_endpoint({"r": GPU}), world.add_endpoint({"r": GPU}, "code")) == ["chat", "code"]


def test_only_a_preemptible_job_is_taken_and_its_supervisor_is_told(world, monkeypatch, tmp_path):
    endpoint = world.add_endpoint({"replica": GPU})
    world.add_job(all="job")
    assert world.poll(endpoint) == [] and not is_replica_waiting()

    inbox = NoticeInbox(tmp_path / "notice", priority=-3)
    monkeypatch.setenv(INBOX_VARIABLE, inbox.to_variables()[INBOX_VARIABLE])
    job = world.add_job(all="job")
    world.poll(endpoint)
    job.sync()
    assert inbox.read().endpoint == "chat" and inbox.read().deadline_s > world.now_s
    assert [lease.priority for lease in read_leases()] == [-3]


@pytest.mark.parametrize(("num_replicas", "num_taken"), [(1, 1), (2, 2), (3, 0)])
def test_an_elastic_job_shrinks_only_if_its_minimum_is_safe(world, num_replicas, num_taken):
    world.add_job(first="job", second="extra_workers", third="extra_workers")
    assert len(world.poll(world.add_endpoint(dict.fromkeys("abc"[:num_replicas], GPU)))) == num_taken


def test_a_new_version_waits_for_the_old_one_to_drain_instead_of_taking_a_trial(world, monkeypatch):
    world.add_job(a="trial")
    details = to_details(model(1, "DEPLOYING", new="PENDING"), last=model(1, old="RUNNING"))
    monkeypatch.setattr(private, "read_serve_details", lambda: details)
    endpoint = world.add_endpoint({"new": GPU})
    assert world.poll(endpoint) == []

    details["applications"]["chat:base:last"] |= {"status": "DELETING", "deployments": {}}
    assert world.poll(endpoint, times=20) == []
    del details["applications"]["chat:base:last"]
    assert world.poll(endpoint, times=20) == ["chat"], "something else has taken the GPU"


def test_dead_drivers_leave_nothing(world):
    world.add_job(a="trial")
    world.poll(world.add_endpoint({"replica": GPU}))
    world.switch_driver(kills=True)
    assert read_leases() == [] and not is_replica_waiting() and world.values == {}


def test_gc_removes_the_marker_of_a_preempted_job_that_was_killed(tmp_path):
    (tmp_path / "job-started-a.preempted").touch()
    remove_submission_files(tmp_path, ["a"], [], before=0)
    assert not list(tmp_path.iterdir())


def test_gc_lists_the_log_folder_once_for_all_markers(tmp_path, monkeypatch):
    for name in ("a", "a.workers-1", "b.passed-0f", "a.b", "a.b.workers-1"):
        (tmp_path / f"job-started-{name}").touch()
    listdir = Mock(side_effect=os.listdir)
    monkeypatch.setattr(os, "listdir", listdir)
    remove_submission_files(tmp_path, list("abcdef"), [], before=0)
    assert listdir.call_count <= 1
    assert sorted(file.name for file in tmp_path.iterdir()) == ["job-started-a.b", "job-started-a.b.workers-1"]


def test_a_reservation_stays_away_until_a_new_endpoint_has_asked_for_its_replicas(world, monkeypatch):
    monkeypatch.setattr(reservation, "remove_placement_group", lambda group: group.remove())
    pending = Mock(wait=lambda timeout_s: False)
    group = reservation._YieldingGroup(lambda: pending, is_endpoint=False)
    group.wait(0)
    world.add_job(a="trial")
    waiting = {"reservation": GPU}
    keeps_room = Mock(return_value=True)
    endpoint = world.add_endpoint(waiting, keeps_room=keeps_room)
    world.poll(endpoint)

    waiting.clear()
    world.poll(endpoint)
    group.wait(0)
    assert group.is_withdrawn and pending.remove.called and shrinking.count_unpromised_workers(GPU) == 0

    keeps_room.return_value = False
    world.poll(endpoint)
    group.wait(0)
    assert not group.is_withdrawn


def test_an_update_counts_on_a_spare_only_if_a_driver_will_ask_for_it(world, monkeypatch):
    world.add_job(a="trial")
    assert not can_free(GPU)
    monkeypatch.setattr(preemptor, "_running", {world.add_endpoint({})})
    assert can_free(GPU) and not can_free(ResourceRequest(1, 1, 1, 2))


def test_a_replica_whose_process_starts_does_not_wait(world, monkeypatch):
    world.add_job(a="trial")
    size = {"CPU": 1.0, "GPU": 1.0}
    names = ["placed", "waiting", "spanning"]
    replicas = [{"state": "STARTING", "actor_name": name, "start_time_s": time} for time, name in enumerate(names)]
    engine = {"replicas": replicas, "required_resources": size, "deployment_config": {}}
    details = {"applications": {"chat:model": {"route_prefix": None, "deployments": {"engine": engine}}}}
    monkeypatch.setattr(private, "read_serve_details", lambda: details)
    monkeypatch.setattr(private, "read_unmet_demand", lambda: ([(size, 1)], {"spanning": [size, size]}))
    assert list_waiting_replicas("chat") == {"waiting": GPU, "spanning": ResourceRequest(2, 2, 1, 1)}
    assert list_waiting_replicas("code") == {}


def test_the_start_is_measured_to_the_first_new_step_and_again_after_a_restart(world):
    holder = world.add_job()
    leases = WorkerLeases(iter([7, 5, 5, 6, 6]).__next__, min_workers=1)
    costs = []
    for group in "aaaab":
        leases.update(holder, {group: [WORKER] * 2}, [])
        holder.sync()
        costs += [lease.start_cost_s for lease in read_leases()]
        world.now_s += 10
    assert costs == [None, None, None, 30, None]


def test_an_extra_worker_takes_as_long_to_save_as_the_whole_group(world, monkeypatch):
    posts = []
    monkeypatch.setattr(lease_board, "write_post", lambda _, post: posts.append(post))
    holder = world.add_job()
    WorkerLeases(lambda: 0, min_workers=1).update(holder, {"a": [WORKER] * 2}, [], 490)
    holder.sync()
    assert [lease.save_cost_s for lease in (*posts[-1].kept, *posts[-1].leases)] == [490, 490]


@pytest.mark.parametrize(("fate", "state"), [("saves", "saving"), ("hangs", "expired"), ("canceled", None)])
def test_an_elastic_run_may_restart_after_a_notice_unless_it_is_stopped(tmp_path, monkeypatch, fate, state):
    end_workers = Mock()
    monkeypatch.setattr(shrinking, "remove_leaked_groups", end_workers)
    storage = FolderRunStorage(tmp_path)
    shrinker = shrinking.Shrinker(storage)

    shrinker.handle({"worker": Notice("chat", 0 if fate == "hangs" else 1e18)})
    assert storage.is_stop_requested()
    assert end_workers.call_count == (fate == "hangs")

    if fate == "canceled":
        shrinker.cancel()
    assert shrinker.take_notice() == state
    assert storage.is_stop_requested() == (fate == "canceled")
