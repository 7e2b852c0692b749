"""A submission of plain Ray says in the cluster's own record what it needs, where others look for it."""

from __future__ import annotations

from typing import Any

from lmray.errors import ConfigError
from lmray.job import load
from lmray.on_ray.private import update_job_metadata
from lmray.scheduling.queue import Needs, needs


def tell_needs(client: Any, id: str, config: str, overrides: tuple[str, ...]) -> Needs:
    """What the job in file `config` needs, which submission `id` then tells as `lmray submit` does, by `client`, one of
    Ray's GCS. Nothing of a file that is wrong, as its driver will say."""
    try:
        job = load(config, *overrides)
    except ConfigError:
        return Needs()
    update_job_metadata(client, id, {"lmray.kind": job.kind, "lmray.name": job.name, **needs(job).told()})
    return needs(job)
