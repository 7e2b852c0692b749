"""What the processes of a running trial tell each other and their sweep, through the cluster's key-value store.

Tune passes on a trial's reports only at its rungs, and the run's storage may be a bucket that is seconds behind.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any, Literal

import ray

from lmray.on_ray import private
from lmray.on_ray.dashboard.queue_state import to_worker_request
from lmray.on_ray.workers.driver_log import NAMESPACE
from lmray.scheduling.endpoints import Replica

Topic = Literal["group", "driver", "workers", "actors", "has_stepped", "save_cost_s", "reached", "until"]
"""`group`: the id of the placement group of Tune's actor. `driver`: the Ray job that runs a trial on Ray Train.
`workers` and `actors`: the resources and the node of each worker within a placement group, and outside one.
`has_stepped`: true after the first step. `save_cost_s`: the time that the trial needs for one checkpoint.
`reached`: the rung at which workers wait. `until`: their next rung."""


@dataclass(frozen=True)
class Mailbox:
    """One JSON value for each topic."""

    prefix: str

    @classmethod
    def of_trial(cls, trial_id: str) -> Mailbox:
        """For use in the sweep's driver and in Tune's actors, which are one Ray job."""
        return cls(f"trials/{ray.get_runtime_context().get_job_id()}/{trial_id}/")

    def write(self, topic: Topic, value: object) -> None:
        private.write_value(NAMESPACE, self.prefix + topic, json.dumps(value).encode())

    def read(self, topic: Topic) -> Any:
        return json.loads(private.read_value(NAMESPACE, self.prefix + topic) or b"null")

    def read_workers(self, topic: Literal["workers", "actors"]) -> list[Replica]:
        return [Replica(to_worker_request(resources), node_id) for resources, node_id in self.read(topic) or ()]

    def write_groups(self, groups: list[dict[str, Any]]) -> None:
        """Posts the placed bundles of these rows of `placement_group_table` as the trial's workers."""
        workers = []
        for group in groups:
            if group["state"] == "CREATED":
                workers += [(bundle, group["bundles_to_node_id"][index]) for index, bundle in group["bundles"].items()]
        self.write("workers", workers)

    def clear(self) -> None:
        private.delete_values(NAMESPACE, self.prefix)
