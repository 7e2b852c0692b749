"""The batch inference job for a served model: its weights, engine and filters, in the version that is served now."""

from __future__ import annotations

from typing import Any

from lmray.config import dump
from lmray.errors import ArtifactError
from lmray.serve.http.routing import Route
from lmray.serve.plan import ServePlan
from lmray.serve.prepare import find_merged_source

BATCHES_PER_SHARD = 4
"""A shard waits for its slowest request, so it should fill the engine several times. A kill loses one per worker."""


def make_batch_job(route: Route, plan: ServePlan, endpoint: str) -> dict[str, Any]:
    """The job for requests to `endpoint` with the model of `route`, whose base model has `plan`. May read the store.
    Raises ArtifactError if the model is no longer served."""
    assert plan.fine_tuning is not None
    job = dict(plan.fine_tuning.batch_jobs[plan.model_name])
    if route.adapter in plan.merged:
        served = next(adapter for adapter in plan.served if adapter.artifact == route.adapter)
        loading = {name: value for name, value in job["model"].items() if name in ("dtype", "quantization")}
        job["model"] = {"source": find_merged_source(served, plan), **loading}
    elif route.adapter is not None:
        job["adapter"] = route.adapter if route.team else _find_version(route, route.adapter)
    requests = {"endpoint": endpoint, "separate_reasoning": plan.separate_reasoning, "limits": dump(plan.limits)}
    requests["filters"] = [dump(text_filter) for text_filter in plan.filters]
    output = {"shard_size": BATCHES_PER_SHARD * job["engine"]["max_batch_size"]}
    return job | {"kind": "generate", "requests": requests, "output": output}


def _find_version(route: Route, name: str) -> str:
    """The current version; the canary only if the request names its stage."""
    entry = route.model.catalog and route.model.catalog.get_entry(name)
    if not entry or entry.current is None:
        raise ArtifactError(f"adapter `{name}`", "is not served")
    canary = entry.canary if entry.settings is not None and route.stage == entry.settings.stage else None
    return (canary or entry.current).ref
