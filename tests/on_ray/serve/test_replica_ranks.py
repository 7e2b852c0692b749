"""Which replicas give way to which, as Ray Serve's details show them."""

from __future__ import annotations

import time

import pytest

from lmray.on_ray.dashboard.queue_state import MODELS_KEY, parse_endpoints
from lmray.on_ray.serve.preemptor import rank_replicas
from lmray.scheduling.endpoints import LASTING_S
from lmray.scheduling.preemption import Rank
from lmray.scheduling.queue import ResourceRequest


def model(min_replicas, status="RUNNING", **states):
    """The replicas are named oldest first. One that is `PENDING` starts, and has no node."""
    replicas = []
    for age, (name, state) in enumerate(states.items()):
        placed = {"state": "STARTING"} if state == "PENDING" else {"state": state, "node_id": "n"}
        replicas.append({"actor_name": name, "start_time_s": age} | placed)
    engine = {"replicas": replicas, "required_resources": {"CPU": 1, "GPU": 1}, "target_num_replicas": len(replicas)}
    engine["deployment_config"] = {"autoscaling_config": {"min_replicas": min_replicas}}
    return {"status": status, "route_prefix": None, "deployments": {"engine": engine}}


def to_details(used, **others):
    gateway = {"replicas": [], "required_resources": {}, "deployment_config": {"user_config": {MODELS_KEY: {}}}}
    gateway["deployment_config"]["user_config"][MODELS_KEY]["model"] = ["chat:base:used"]
    applications = {"chat": {"status": "RUNNING", "route_prefix": "/", "deployments": {"gateway": gateway}}}
    return {
        "applications": applications
        | {"chat:base:used": used}
        | {f"chat:base:{key}": one for key, one in others.items()}
    }


def describe_leases(found):
    return {lease.id: "ending" if lease.preempted_by else lease.kind for lease in found.leases}


def test_replicas_above_the_minimum_are_leases():
    found = rank_replicas(to_details(model(1, a="RUNNING", b="RUNNING", c="PENDING")))
    assert describe_leases(found) == {"b": "further_replica"} and found.ranks["c"] == (Rank.FURTHER, "chat:base:used")
    found = rank_replicas(to_details(model(0, a="RUNNING", b="STARTING")))
    assert describe_leases(found) == {"a": "first_replica", "b": "further_replica"}


def test_another_programs_application_has_no_lease():
    theirs = model(0, a="RUNNING") | {"route_prefix": "/theirs"}
    assert rank_replicas({"applications": {"theirs": theirs}}).leases == []


def test_a_minimum_that_stops_claims_its_own_room_at_once():
    found = rank_replicas(to_details(model(1, "DEPLOYING", old="STOPPING")))
    assert found.successors == {"old": ("chat", ResourceRequest(1, 1, 1, 1))} and found.ranks["old"][0] == Rank.MINIMUM
    assert describe_leases(found) == {"old": "ending"}
    assert rank_replicas(to_details(model(1, old="STOPPING", new="RUNNING"))).successors == {}


def test_a_new_version_is_a_spare_until_the_gateways_use_it():
    before = rank_replicas(to_details(model(1, old="RUNNING"), next=model(1, "DEPLOYING", new="PENDING")))
    assert before.ranks["new"][0] == Rank.FURTHER and before.leases == []
    after = rank_replicas(to_details(model(1, "DEPLOYING", new="PENDING"), last=model(1, old="RUNNING")))
    assert after.ranks["new"][0] == Rank.MINIMUM and describe_leases(after) == {"old": "ending"}


def test_a_new_version_inherits_the_part_of_the_minimum_that_the_old_one_gives_up():
    shrunk = model(1, "DEPLOYING", a="RUNNING", b="STOPPING")
    found = rank_replicas(to_details(shrunk, next=model(2, "DEPLOYING", c="PENDING", d="PENDING")))
    assert [found.ranks[name][0] for name in "cd"] == [Rank.MINIMUM, Rank.FURTHER]


@pytest.mark.parametrize("name", ["chat:other:1", "chat:base:used.merged:1"])
@pytest.mark.parametrize(("min_replicas", "rank"), [(1, Rank.MINIMUM), (0, Rank.FIRST)])
def test_a_model_that_an_update_adds_has_no_spare(name, min_replicas, rank):
    details = to_details(model(1, old="RUNNING"))
    details["applications"][name] = model(min_replicas, "DEPLOYING", new="PENDING")
    assert rank_replicas(details).ranks["new"][0] == rank


def test_a_replica_above_the_minimum_lasts_after_a_while():
    used = model(1, a="RUNNING", b="RUNNING", c="RUNNING")
    for replica, age_s in zip(used["deployments"]["engine"]["replicas"], (LASTING_S + 9, LASTING_S, 0), strict=True):
        replica["start_time_s"] = time.time() - age_s
    (endpoint,) = parse_endpoints(to_details(used))
    assert (len(endpoint.replicas), len(endpoint.extra), len(endpoint.lasting)) == (1, 2, 1)
