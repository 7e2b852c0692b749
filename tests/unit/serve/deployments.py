"""Fake deployments for tests of rolling updates."""

from __future__ import annotations

import copy
from types import SimpleNamespace
from typing import Any

from lmray.errors import RemoteError
from lmray.job import ServeJob
from lmray.serve.fleet.rolling_update import EndpointState, ReplicaGroup, RollingUpdater


class FakeDeployments:
    """Records changed deployments as `gateway@port` or a model's source. They start unless listed in `fails`."""

    def __init__(self) -> None:
        self.done: list[str] = []
        self.fails: set[str] = set()
        self.running: dict[str, str] = {}
        self.saved: EndpointState | None = None
        self._revision = ""
        self.is_full = False
        self.num_spare = 0
        """Replicas that fit although it `is_full`."""
        self.num_replicas: dict[str, int] = {}
        self.records_waits = False
        self.given_up: set[str] = set()

    def put(self, serving: EndpointState, group: ReplicaGroup | None) -> bool:
        num_lost = serving.num_lost[group and group.name]
        what = describe(serving, group) + f", lost {num_lost}" * bool(num_lost)
        if group is not None and group.job.autoscaling.max_replicas > 1:
            what += f" x{group.job.autoscaling.max_replicas}"
        is_same_gateway = self._revision == serving.revision
        if self.running.get(name_of(group)) == what and (group is not None or is_same_gateway):
            return False
        if group is None:
            self._revision = serving.revision
        self.running[name_of(group)] = what
        self.done.append(
            what + f", starting with {group.initial_replicas}" if group and group.initial_replicas else what
        )
        return True

    def await_running(self, serving: EndpointState, group: ReplicaGroup | None, *, first_only: bool = False) -> None:
        what = describe(serving, group)
        self.done += [f"await one {what}" if first_only else f"await {what}"] * self.records_waits
        if what in self.fails:
            raise RemoteError(f"endpoint `{serving.job.name}`", f"did not start: {what} is broken")

    def has_capacity(self, group: ReplicaGroup, num_replicas: int | None = None) -> bool:
        return not self.is_full or (num_replicas or group.job.autoscaling.min_replicas) <= self.num_spare

    def count_replicas(self, group: ReplicaGroup) -> int:
        return self.num_replicas.get(group.plan.source, 1) if name_of(group) in self.running else 0

    def has_given_up(self, group: ReplicaGroup) -> bool:
        return group.name in self.given_up

    def list_obsolete(self, serving: EndpointState) -> list[str]:
        return sorted(self.running.keys() - set(map(name_of, [*serving.list_groups(), None])))

    def remove(self, application: str) -> None:
        del self.running[application]
        self.done.append(f"remove {application}")

    def warn(self, group: ReplicaGroup, message: str) -> None:
        pass

    def save(self, serving: EndpointState) -> None:
        self.saved = serving


def name_of(group: ReplicaGroup | None) -> str:
    if group is None:
        return "gateway"
    return f"{group.name if group.plan is group.base else group.plan.source} on {group.base.source}"


def describe(serving: EndpointState, group: ReplicaGroup | None) -> str:
    return f"gateway@{serving.job.http.limits.max_messages}" if group is None else group.plan.source


def serving_of(job: ServeJob) -> EndpointState:
    """The state that serves `job`, with its merged models at version 1."""
    plans: dict[str, Any] = {}
    for key, one in job.split().items():
        merged = {served.artifact: merged_version(f"{served.artifact}@1") for served in one.adapters if served.merged}
        facts = {"source": one.model.source, "digest": f"weights of {one.model.source}", "merged": merged}
        facts |= {"draft": None, "stage": "", "gpu_defaults": None, "engine_choice": None, "unmerged": None}
        facts |= {"is_resumed": False, "unavailable": (), "chosen_length": None, "pooling": None}
        plans[key] = SimpleNamespace(model_name=key or "base", endpoint=job.name, store=job.storage, **facts)
    return EndpointState(job, plans, dict.fromkeys(plans, 4))


def merged_version(source: str) -> Any:
    return SimpleNamespace(
        source=source, stage="", gpu_defaults=None, engine_choice=None, unmerged=None, chosen_length=None, pooling=None
    )


def promote(job: ServeJob, running: Any, name: str, source: str) -> Any:
    """Stands in for `plan_promotion`."""
    plans = copy.deepcopy(running)
    for plan in plans.values():
        if name == plan.model_name:
            plan.source = source
        elif name in plan.merged:
            plan.merged[name] = merged_version(source)
    return plans


def merging_job(storage: str) -> ServeJob:
    """An endpoint with the merged model `fn`."""
    return ServeJob.model_validate(
        {
            "name": "endpoint",
            "model": {"source": "tiny"},
            "adapters": [{"artifact": "fn", "merged": True}],
            "engine": {"name": "native", "max_length": 64},
            "http": {"limits": {"max_messages": 64}},
            "autoscaling": {"max_replicas": 1},
            "cpu_fraction": 1.0,
            "initialize_stages": False,  # the versions of the fakes are in no store
            "storage": storage,
        }
    )


def with_models(job: ServeJob, **sources: str) -> ServeJob:
    """`job` with these base models, by name, in place of its own."""
    models = [{"name": name, "model": {"source": source}} for name, source in sources.items()]
    return job.changed({"model": None, "adapters": [], "models": models})


def started(job: ServeJob, deployments: FakeDeployments, *, ended: bool = False) -> RollingUpdater:
    """A started endpoint that serves `job`, with an empty record. `ended`: it is stopping from now on."""
    ends: list[bool] = []
    rollout = RollingUpdater(deployments, serving_of(job), ended=lambda: bool(ends))
    rollout.start()
    deployments.done.clear()
    ends += [True] * ended
    return rollout
