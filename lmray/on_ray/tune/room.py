"""Reads how many trials a sweep with `max_concurrent_trials: auto` may run now.

Two limits hold. The queue's share leaves room for jobs that are about to start, and splits the rest among sweeps. Ray's
own figures cover what no queue knows: a cluster without one, a pipeline's other steps, and other people's programs.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import ray
from ray.util.placement_group import placement_group_table

from lmray.common.logs import get_logger
from lmray.on_ray import private
from lmray.on_ray.cluster import get_job_api, read_cluster
from lmray.on_ray.dashboard.queue_state import QueueReader, make_fetch, to_worker_request
from lmray.on_ray.leasing import lease_board
from lmray.on_ray.leasing.leases import LeaseHolder
from lmray.on_ray.placement import list_group_workers, read_free_nodes
from lmray.on_ray.tune.mailbox import Mailbox
from lmray.scheduling.queue import NodeSpec, ResourceRequest
from lmray.sweep.concurrency import count_fitting_trials, is_blocked, release_workers, share_with_queue

logger = get_logger(__name__)


class Room:
    """The room for up to `limit` trials, each of which needs `trial`, with its cores resolved."""

    def __init__(self, trial: ResourceRequest, limit: int, holder: LeaseHolder):
        self.limit = limit
        self._num_fitting = 1
        self._share = limit  # a driver that cannot reach the dashboard goes by Ray's figures alone
        self._trial = trial
        self._holder = holder
        self._has_warned = False
        self._blocked_ids = set[str]()
        self._ray_job_ids = {ray.get_runtime_context().get_job_id()}
        """Those of the sweep and its trials. An ended trial's stays, since its workers take a moment to exit."""

        api = get_job_api()
        self._queue = None
        if api is not None:
            self._queue = QueueReader(make_fetch(api.url, private.get_auth_headers()), read_cluster())

    @property
    def num_trials(self) -> int:
        """The trials that may run, as of the last `refresh`."""
        return min(self._num_fitting, self._share)

    def refresh(self, num_wanted: int, mailboxes: Sequence[Mailbox]) -> None:
        """Reads the cluster, which may take seconds. `mailboxes` are those of the running trials."""
        if not ray.is_initialized():  # a call would start another Ray
            return
        try:
            self._num_fitting = self._count_fitting(mailboxes)
            self._share = self._read_share(num_wanted)
        except Exception as error:  # the head may be unavailable, and the next read may succeed
            if not self._has_warned:
                found = f"the cluster did not say what other jobs need: {type(error).__name__}: {error}"
                logger.warning(f"{found}; for now the sweep runs {self.num_trials} trial(s) at a time")
            self._has_warned = True
        else:
            self._has_warned = False

    def _read_share(self, num_wanted: int) -> int:
        if self._queue is None:
            return self.limit
        others = lease_board.read_wanted_trials()
        state = self._queue.read()
        share, wanted = share_with_queue(state, self._holder.job_id, self._trial, num_wanted=num_wanted, others=others)
        self._holder.want_trials(wanted)
        return share

    def _count_fitting(self, mailboxes: Sequence[Mailbox]) -> int:
        """The trials that fit into what is free, what the sweep holds, and the nodes that an autoscaler may add."""
        self._ray_job_ids.update(filter(None, (mailbox.read("driver") for mailbox in mailboxes)))
        own_ids = tuple(self._ray_job_ids)
        held = [actor for mailbox in mailboxes for actor in mailbox.read_workers("actors")]
        pending = {}
        for id, group in placement_group_table().items():
            if id.endswith(own_ids):
                held += list_group_workers(group)
            elif group["state"] == "PENDING":
                pending[id] = [to_worker_request(bundle) for bundle in group["bundles"].values()]

        cluster = read_cluster()
        addable = cluster.list_possible_nodes()[len(cluster.nodes) :]
        free = read_free_nodes() | {f"new-{index}": node for index, node in enumerate(addable)}

        # Fewer trials are not enough: the remaining trials may be spread over all nodes, or be on the only nodes that
        # suit the waiting job. So no borrowed trial is replaced until that job is placed.
        self._blocked_ids = self._find_blocked(pending, free)
        if self._blocked_ids:
            return 1

        nodes = list(release_workers(free, held).values())
        replicas = [[replica.request] for replica in lease_board.read_pending_replicas()]
        return count_fitting_trials(self._trial, nodes, limit=self.limit, waiting=[*replicas, *pending.values()])

    def _find_blocked(self, pending: Mapping[str, Sequence[ResourceRequest]], free: Mapping[str, NodeSpec]) -> set[str]:
        """The `pending` placement groups that wait for the borrowed trials of any sweep."""
        leases = lease_board.read_leases() if pending else []
        borrowed = [worker for lease in leases if lease.kind == "trial" for worker in lease.workers]
        if not borrowed:
            return set()
        # A group stays blocked, because the resources of a trial that is exiting are neither borrowed nor free.
        return {id for id, group in pending.items() if id in self._blocked_ids or is_blocked(group, free, borrowed)}
