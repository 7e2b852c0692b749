"""What the console shows of a Ray cluster and does to its jobs; and the console without a model.

Imports are local: a gateway whose console nobody opens does not pay for them.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import asdict
from typing import Any
from urllib.parse import urlsplit

from fastapi import FastAPI

from lmray.errors import DataError, LmrayError
from lmray.launcher.listing import merge_jobs, read_stored_jobs
from lmray.on_ray.cluster_state import NODES_PATH, parse_nodes
from lmray.on_ray.serve_state import SERVE_PATH, list_endpoints
from lmray.runs.storage import pull_named_run
from lmray.serve.http.audit import add_audit
from lmray.storage.store import Store
from lmray.teams.console.routes import STANDALONE_ENDPOINT, make_store_app

MAX_RECORDS = 100
Address = Callable[[], str | None]
"""Returns the address of the cluster's dashboard; None if there is no cluster."""


def make_views_app(store: Store, address: str | None) -> FastAPI:
    """The console of a store and a cluster, without keys and without a model."""
    app = make_store_app(store, RayCluster(lambda: address))
    add_audit(app, store, STANDALONE_ENDPOINT)
    return app


class RayCluster:
    """The console's `Cluster`, by the Jobs API and the dashboard of Ray."""

    def __init__(self, get_address: Address):
        self._get_address = get_address

    def describe_endpoints(self) -> dict[str, Any]:
        if (address := self._get_address()) is None:
            return {"data": [], "error": None}
        try:
            return {"data": _read_endpoints(address), "error": None}
        except LmrayError as error:
            return {"data": [], "error": str(error)}

    def describe(self, store: Store) -> dict[str, Any]:
        stored, num_older = read_stored_jobs(store, limit=MAX_RECORDS)
        infos = []
        published = {}
        facts = {"resources": [], "dashboard": None, "error": None}
        try:
            if (address := self._get_address()) is not None:
                from lmray.on_ray.jobs.submission import fetch_records, list_jobs

                infos = list_jobs(address)
                published = fetch_records([info for info in infos if not info.status.is_terminal()], address)
                facts |= _read_resources(address)
        except LmrayError as error:
            facts["error"] = str(error)
        submitted = {info.submission_id for info in infos}
        jobs = [row | {"is_submitted": row["id"] in submitted} for row in merge_jobs(infos, published, stored)]
        return facts | {"jobs": jobs, "num_older": num_older, "grafana": os.environ.get("RAY_GRAFANA_IFRAME_HOST")}

    def _require_address(self) -> str:
        if (address := self._get_address()) is None:
            raise DataError("the console", "has no cluster", hint="lmray ui --address http://HOST:8265")
        return address

    def stop(self, id: str) -> str:
        from lmray.on_ray.jobs.submission import find

        (run := find(id, self._require_address())).stop()
        return run.id

    def resume(self, id: str, store: Store) -> str:
        """Submits the job file that the run has stored."""
        from lmray.job import load
        from lmray.on_ray.jobs.submission import submit

        name = next((job["name"] for job in self.describe(store)["jobs"] if job["id"] == id), "")
        storage = pull_named_run(name, store.location) if name else None
        if storage is None or not (storage.folder / "job.yaml").is_file():
            raise DataError(f"job `{id}`", "has no run in this store to resume", hint="submit its job file again")
        job = load(storage.folder / "job.yaml").changed({"storage": store.location})
        return submit(job, address=self._require_address()).id


def _read_endpoints(address: str) -> list[dict[str, Any]]:
    from lmray.on_ray.jobs.client import connect, query_dashboard, query_jobs

    client = connect(address)
    details = query_dashboard(client, SERVE_PATH) or {}
    host = urlsplit(client.get_address()).hostname or ""
    return [asdict(endpoint) for endpoint in list_endpoints(details, query_jobs(client) or (), host=host)]


def _read_resources(address: str) -> dict[str, Any]:
    """`used` is None where Ray's monitor does not report it."""
    from lmray.on_ray.jobs.client import connect, query_dashboard
    from lmray.on_ray.jobs.submission import STATUS_PATH

    client = connect(address)
    nodes = parse_nodes(response) if (response := query_dashboard(client, NODES_PATH)) else ()
    status = ((query_dashboard(client, STATUS_PATH) or {}).get("data") or {}).get("clusterStatus") or {}
    usage = {name.upper(): pair for name, pair in (status.get("loadMetricsReport") or {}).get("usage", {}).items()}
    totals = {"GPU": sum(node.gpus for node in nodes), "CPU": sum(node.cpus for node in nodes)}
    resources = [{"name": name, "total": total, "used": usage.get(name, [None])[0]} for name, total in totals.items()]
    return {"resources": resources, "num_nodes": len(nodes), "dashboard": client.get_address()}
