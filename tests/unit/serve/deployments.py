"""Fake deployments for tests of rolling updates."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from lmray.errors import RemoteError
from lmray.job import ServeJob
from lmray.serve.fleet.rolling_update import EndpointState, RollingUpdater


class FakeDeployments:
    """Records deployments as `gateway@max_length` or a merged model's source. They start unless listed in `fails`."""

    def __init__(self) -> None:
        self.done: list[str] = []
        self.fails: set[str] = set()

    def put(self, serving: EndpointState, merged: str | None, plan: Any, *, num_lost: int) -> None:
        what = f"gateway@{serving.job.engine.max_length}" if merged is None else plan.source
        self.done.append(what + f", lost {num_lost}" * bool(num_lost))
        if what in self.fails:
            raise RemoteError(f"endpoint `{merged or serving.job.name}`", f"did not start: {what} is broken")

    def remove(self, merged: str) -> None:
        self.done.append(f"remove {merged}")


def serving_of(job: ServeJob) -> EndpointState:
    """The state that serves `job`, with its merged models at version 1."""
    merged = {one.artifact: merged_version(f"{one.artifact}@1") for one in job.adapters if one.merged}
    plan: Any = SimpleNamespace(digest=f"weights of {job.model.source}", merged=merged)
    return EndpointState(job, plan, 4)


def merged_version(source: str) -> Any:
    return SimpleNamespace(source=source)


def merging_job(storage: str) -> ServeJob:
    """An endpoint with the merged model `fn`."""
    return ServeJob.model_validate(
        {
            "name": "endpoint",
            "model": {"source": "tiny"},
            "adapters": [{"artifact": "fn", "merged": True}],
            "engine": {"name": "native", "max_length": 64},
            "autoscaling": {"max_replicas": 1},
            "storage": storage,
        }
    )


def started(job: ServeJob, deployments: FakeDeployments, *, ended: bool = False) -> RollingUpdater:
    """A started endpoint that serves `job`, with an empty record. `ended`: it is stopping from now on."""
    ends: list[bool] = []
    rollout = RollingUpdater(deployments, serving_of(job), ended=lambda: bool(ends))
    rollout.start()
    deployments.done.clear()
    ends += [True] * ended
    return rollout
