"""Ray Serve request router for engine replicas: a thin wrapper around `lmray.scheduling.placement`.

Runs in the gateway. Calls other than generation requests are spread over the replicas.
"""

from __future__ import annotations

from ray.serve.request_router import PendingRequest, RunningReplica

from lmray.inference.engines.base import Request
from lmray.on_ray.private import make_router_base

# Import the module: Ray Serve pickles the router class by value, which would copy an imported variable.
from lmray.on_ray.serve import pending_loads
from lmray.scheduling.placement import ReplicaRanker, compute_routing_key


class AdapterRouter(make_router_base()):
    """Multi-LoRA and prefix-aware routing: ranks replicas by a request's adapter and its conversation."""

    def initialize_state(self, *, batch_size: int, light: int = 1, **kwargs: object) -> None:
        """`batch_size`: concurrent requests per replica, below its limit for all calls. Up to as many again may wait
        there for an adapter to load."""
        super().initialize_state(**kwargs)
        self._ranker = ReplicaRanker(light=light)
        self._batch_size = batch_size

    def update_replicas(self, replicas: list[RunningReplica]) -> None:
        for replica in replicas:
            self._update_limit(replica)
        super().update_replicas(replicas)

    def _update_limit(self, replica: RunningReplica) -> None:
        limit = self._batch_size + min(pending_loads.COUNTS[replica.replica_id.unique_id], self._batch_size)
        if replica.max_ongoing_requests != limit:
            self.set_max_ongoing_requests(replica, limit)

    async def choose_replicas(
        self, candidate_replicas: list[RunningReplica], pending_request: PendingRequest | None = None
    ) -> list[list[RunningReplica]]:
        if not candidate_replicas or pending_request is None:
            return [candidate_replicas] if candidate_replicas else []
        pending_request.routing_context.should_backoff = True
        for replica in candidate_replicas:
            self._update_limit(replica)
        by_name = {replica.replica_id.unique_id: replica for replica in candidate_replicas}
        lengths = self.replica_queue_len_cache
        loads = {name: lengths.get(replica.replica_id) or 0 for name, replica in by_name.items()}
        ranked = self._ranker.rank(self._get_routing_key(pending_request), loads)
        return [[by_name[name]] for name in ranked]

    def _get_routing_key(self, pending: PendingRequest) -> str:
        request = pending.args[0] if pending.args else None
        if not isinstance(request, Request):
            return self.get_call_id(pending)

        salt = request.cache_salt
        if request.images and not request.session:
            # Images of one size have the same ids. Only the first counts, so a growing conversation keeps its replica.
            salt += request.images[0].digest
        return compute_routing_key(request.adapter, request.prompt_ids, salt, request.session)
