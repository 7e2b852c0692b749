"""The nodes of a Ray cluster, for `lmray.preflight`. Imports are local, so that naming the function loads no Ray."""

from __future__ import annotations

from typing import TYPE_CHECKING

from lmray.on_ray.connection.compatibility import check_installed_ray

if TYPE_CHECKING:
    from lmray.job import Resources, ServeJob
    from lmray.scheduling.queue import NodeSpec
    from lmray.scheduling.resources.hardware import Machine
    from lmray.serve.plan import ServePlan


def find_cluster_nodes() -> tuple[NodeSpec, ...]:
    """The nodes that the cluster at RAY_ADDRESS has or may add."""
    from lmray.on_ray.cluster import connect_ray, read_cluster

    check_installed_ray()
    with connect_ray():
        return read_cluster().list_possible_nodes()


def plan_cluster_endpoint(job: ServeJob) -> dict[str, ServePlan]:
    """`prepare_models` for the cluster at RAY_ADDRESS."""
    from lmray.on_ray.cluster import connect_ray
    from lmray.on_ray.dashboard.serve_state import check_address
    from lmray.on_ray.serve.instance import inspect_ray_serve
    from lmray.on_ray.serve.preflight import prepare_on_cluster

    check_installed_ray()
    with connect_ray():
        details = inspect_ray_serve()  # if Ray Serve runs, it holds the port for all endpoints
        check_address(job, details)
        return prepare_on_cluster(job, is_running=bool(details))


def find_cluster_machines(*, on_gpu: bool, speed_in: str | None, resources: Resources | None) -> tuple[Machine, ...]:
    """`FindMachines` for the cluster at RAY_ADDRESS."""
    from lmray.on_ray.capacity.resources import probe_machines, survey_machines
    from lmray.on_ray.cluster import connect_ray

    check_installed_ray()
    with connect_ray():
        if resources is not None:
            return survey_machines(resources, speed_in=speed_in)
        return probe_machines(on_gpu=on_gpu, speed_in=speed_in)
