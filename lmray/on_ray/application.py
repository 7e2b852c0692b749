"""An endpoint as an application in a Ray Serve config, for KubeRay's RayService and `serve deploy`:

    applications:
      - name: assistants
        import_path: lmray.on_ray.application:endpoint
        args: {job: /opt/lmray/configs/serve/demo.yaml, http.api_keys_file: /etc/lmray/keys}

`args` holds a job file and overrides, as on the command line. The Serve config sets the HTTP address, not the job.
Ray Serve builds the application in a separate task.
"""

from __future__ import annotations

import json
from typing import Any

from ray.serve import Application

from lmray.common.logs import get_logger
from lmray.errors import ConfigError
from lmray.job import ServeJob, load
from lmray.on_ray.cluster import read_cluster
from lmray.on_ray.connection.compatibility import check_installed_ray
from lmray.on_ray.serve.capacity import resolve_gpus, share_cores
from lmray.on_ray.serve.deployments import build_endpoint_application
from lmray.on_ray.serve.preflight import log_engines, prepare_on_cluster
from lmray.on_ray.serve.proxy import ALL_INTERFACES
from lmray.serve.first_promotion import initialize_stages
from lmray.serve.fleet.rolling_update import EndpointState
from lmray.serve.tracing.environment import check_tracing

logger = get_logger(__name__)


def endpoint(args: dict[str, Any]) -> Application:
    """Builds the Ray Serve application of a serving job.

    `args` holds the path of the job's file under `job`, and overrides under their dotted keys. Raises ConfigError for
    features that need `lmray run`, and raises the errors of `prepare_models`.
    """
    check_installed_ray()
    job = resolve_gpus(_load_job(args))
    check_tracing()
    initialize_stages(job)
    plans = prepare_on_cluster(job)
    log_engines(job, plans)
    for plan in plans.values():
        if plan.stage:
            text = "%s: `%s` stays at %s: following the stage `%s` needs the driver of `lmray submit`"
            logger.warning(text, job.name, plan.model_name, plan.source, plan.stage)
    # The nodes may not exist yet; the autoscaler's node types then give their core counts.
    return build_endpoint_application(EndpointState(job, plans, share_cores(job, read_cluster().list_possible_nodes())))


def _load_job(args: dict[str, Any]) -> ServeJob:
    if not isinstance(args.get("job"), str):
        raise ConfigError("args", "has no `job`", hint="add `job: PATH`, a file that all nodes can read")
    path = args["job"]
    overrides = {key: value for key, value in args.items() if key != "job"}
    job = load(path, *(f"{key}={json.dumps(value, ensure_ascii=False)}" for key, value in overrides.items()))
    if not isinstance(job, ServeJob):
        raise ConfigError(path, f"is a job of kind `{job.kind}`", allowed="serve")
    for field, used in (
        ("adapters", any(adapter.merged for one in job.split().values() for adapter in one.adapters)),
        ("monitor.evaluations", job.evaluations),
    ):
        if used:
            problem = "needs the driver process of `lmray run`"
            raise ConfigError(field, problem, hint="remove it, or serve with `lmray submit`")
    if job.http.route_prefix != "/":
        hint = "remove it, and set the application's `route_prefix`"
        raise ConfigError("http.route_prefix", "has no effect in a Serve config", hint=hint)
    # Assume an open address, so that API keys are required.
    return job if "http.host" in overrides else job.changed({"http.host": ALL_INTERFACES})
