"""An endpoint as an application of a Serve config, which KubeRay's RayService and `serve deploy` read:

    applications:
      - name: assistants
        import_path: lmray.on_ray.application:endpoint
        args: {job: /opt/lmray/configs/serve/demo.yaml, http.api_keys_file: /etc/lmray/keys}

`args` are a job file and what changes in it, as on the command line. Ray Serve has the address, not the job; it runs
this in a task of its own.
"""

from __future__ import annotations

import json
from typing import Any

from ray.serve import Application

from lmray.errors import ConfigError
from lmray.job import ServeJob, load
from lmray.on_ray.cluster import read_cluster
from lmray.on_ray.serve.deployments import endpoint_application
from lmray.scheduling.queue import count_cores, needs
from lmray.serve.prepare import prepare_endpoint

ANYWHERE = "0.0.0.0"


def endpoint(args: dict[str, Any]) -> Application:
    """The endpoint of `args`. Raises what `prepare_endpoint` raises, and ConfigError for what only `lmray run` does."""
    job = _job(args)
    plan = prepare_endpoint(job, listens=True)
    # The nodes may not be there yet: then the autoscaler's node types say how many cores they have.
    return endpoint_application(job, plan, count_cores(needs(job), read_cluster().all()))


def _job(args: dict[str, Any]) -> ServeJob:
    if not isinstance(args.get("job"), str):
        raise ConfigError("args", "name no job", hint="add `job: PATH` to them, a file that all nodes see")
    path, changes = args["job"], {key: value for key, value in args.items() if key != "job"}
    job = load(path, *(f"{key}={json.dumps(value, ensure_ascii=False)}" for key, value in changes.items()))
    if not isinstance(job, ServeJob):
        raise ConfigError(path, f"is a job of kind `{job.kind}`", allowed="serve")
    for field, used in (
        ("adapters", any(one.merged for one in job.adapters)),
        ("monitor.evaluations", job.evaluations),
    ):
        if used:
            found = "needs the process that `lmray run` keeps beside an endpoint"
            raise ConfigError(field, found, hint="leave it out, or serve with `lmray submit`")
    return job if "http.host" in changes else job.changed({"http.host": ANYWHERE})  # so that keys are asked for
