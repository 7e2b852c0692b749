"""The other nodes of a replica that spans several: an actor in each further bundle of its placement group runs that
node's part of vLLM. The actors die with the replica, and the replica with any of them."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import ray
from ray.exceptions import RayError
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from lmray.errors import ArtifactError, LmrayError, RemoteError
from lmray.inference.engines._remote.process import ServerProcess, find_free_port
from lmray.inference.engines.base import EngineConfig, Placement
from lmray.launcher.failures import describe_failure, find_lmray_error
from lmray.on_ray.workers.driver_log import relay_to_endpoint
from lmray.on_ray.workers.gpus import hide_unassigned_gpus
from lmray.scheduling.resources.torch_process import open_torch_process
from lmray.serve.models.compatibility import StoredAdapters
from lmray.serve.plan import ServePlan
from lmray.serve.replica.start import load_replica_model, needs_torch, prepare_launch
from lmray.store.storage.store import open_store

POLL_S = 0.5


class Follower:
    """Runs on one of the other nodes."""

    def __init__(self, plan: ServePlan):
        relay_to_endpoint(plan.endpoint, f"replica of `{plan.model_name}`")
        hide_unassigned_gpus()
        self._plan = plan

    async def run(self, config: EngineConfig, placement: Placement, *, dtype: str, num_cpus: int) -> str:
        """Starts the node's workers, and returns the reason once they exit."""
        placement = replace(placement, host_ip=ray.util.get_node_ip_address())
        process = self._start_workers(config, placement, dtype, num_cpus)
        while (failure := process.failure()) is None:
            await asyncio.sleep(POLL_S)
        return f"on {placement.host_ip} {failure}"

    def _start_workers(self, config: Any, placement: Placement, dtype: str, num_cpus: int) -> ServerProcess:
        if needs_torch(config):  # a plug-in, which may have a `start_headless` of its own
            from lmray.models.loading.adapter_folder import describe_base

            model = load_replica_model(self._plan, config, dtype=dtype, num_gpus=placement.num_gpus)
            self._layout = describe_base(model)
            return config.fit_to(model).start_headless(placement, model, threads=num_cpus)

        with open_torch_process() as call:
            launch = call(prepare_launch, self._plan, config, placement, dtype, num_cpus)
        self._layout = launch.remote.model.layout
        return launch.start_server()

    async def fetch_adapter(self, handle: str) -> Path:
        """Copies the adapter to this node, converted as on the first."""
        from lmray.models.loading.adapter_folder import check_adapter_folder

        adapters = StoredAdapters(open_store(self._plan.store, retry=None), self._plan.adapter_requirements)
        folder = (await asyncio.to_thread(adapters.find, handle)).folder
        await asyncio.to_thread(check_adapter_folder, folder, self._layout)
        return folder.resolve()


class Followers:
    """Starts the followers. Runs in the replica, which is in the first bundle."""

    def __init__(self, plan: ServePlan, config: EngineConfig, placement: Placement, *, dtype: str, num_cpus: int):
        address = ray.util.get_node_ip_address()
        group = ray.util.get_current_placement_group()
        assert group is not None
        self.placement = replace(placement, host_ip=address, master_addr=address, master_port=find_free_port())
        """The replica's own."""
        self._actors: list[Any] = []
        self._runs: list[asyncio.Future[str]] = []
        for rank in range(1, group.bundle_count):
            strategy = PlacementGroupSchedulingStrategy(group, placement_group_bundle_index=rank)
            options = {"num_cpus": num_cpus, "num_gpus": placement.num_gpus, "scheduling_strategy": strategy}
            actor: Any = ray.remote(Follower).options(**options).remote(plan)
            run = actor.run.remote(config, replace(self.placement, node_rank=rank), dtype=dtype, num_cpus=num_cpus)
            self._actors.append(actor)
            self._runs.append(asyncio.wrap_future(run.future()))

    async def wait_for_failure(self) -> LmrayError:
        """The error of the first follower that ends."""
        ended, _ = await asyncio.wait(self._runs, return_when=asyncio.FIRST_COMPLETED)
        try:
            found = ended.pop().result()
        except RayError as error:
            return _to_lmray_error(error)
        return RemoteError("engine `vllm`", found)

    async def share_adapter(self, handle: str, folder: Path) -> None:
        """vLLM's workers each read an adapter from their own node, at one path. Raises ArtifactError."""
        try:
            folders = await asyncio.gather(*(actor.fetch_adapter.remote(handle) for actor in self._actors))
        except RayError as error:
            raise _to_lmray_error(error) from None
        if set(folders) != {folder.resolve()}:
            hint = "give all nodes the same LMRAY_CACHE"
            raise ArtifactError(f"adapter `{handle}`", "has different paths on the replica's nodes", hint=hint)


def _to_lmray_error(error: RayError) -> LmrayError:
    return find_lmray_error(error) or RemoteError("a replica's other node", describe_failure(error))
