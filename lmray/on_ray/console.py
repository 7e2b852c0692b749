"""The console's routes for live sweeps, the cluster's jobs and its endpoints; and the console without a model.

Like the store's routes, they need an admin key where there are keys. Imports are local: a gateway whose console nobody
opens does not pay for them.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import asdict
from typing import Any
from urllib.parse import urlsplit

from fastapi import FastAPI, Request

from lmray.artifacts.artifact import Artifacts
from lmray.errors import DataError, LmrayError
from lmray.launcher.listing import merge_jobs, read_stored_jobs
from lmray.on_ray.cluster_state import NODES_PATH, parse_nodes
from lmray.on_ray.serve_state import SERVE_PATH, list_endpoints
from lmray.runs.storage import pull_named_run
from lmray.serve.http.audit import add_audit, audit, get_actor
from lmray.serve.http.console.routes import API, make_store_app
from lmray.serve.http.console.store_routes import StoreRoutes, authorize_admin, call_store
from lmray.storage.store import Store

MAX_RECORDS = 100
Address = Callable[[], str | None]
"""Returns the address of the cluster's dashboard; None if there is no cluster."""


def make_views_app(store: Store, address: str | None) -> FastAPI:
    """The console of a store and a cluster, without keys and without a model."""
    app = make_store_app(store)
    add_cluster_routes(app, lambda: address)
    add_audit(app, store, "console")
    return app


def add_cluster_routes(app: FastAPI, get_address: Address) -> None:
    """Adds them to an app that has the console."""
    routes = _ClusterRoutes(app.state.store_routes, get_address)
    for method, path, route in (
        ("GET", "/sweeps/{name}", routes.get_sweep),
        ("POST", "/sweeps/{name}/trials/{id}/promote", routes.promote_trial),
        ("GET", "/cluster", routes.get_cluster),
        ("POST", "/cluster/jobs/{id}/{action}", routes.act_on_job),
        ("GET", "/endpoints", routes.list_endpoints),
    ):
        app.add_api_route(API + path, route, methods=[method], include_in_schema=False)
    app.state.has_cluster_routes = True


class _ClusterRoutes:
    def __init__(self, runs: StoreRoutes, get_address: Address):
        self._runs = runs
        self._store = runs.store
        self._get_address = get_address

    async def get_sweep(self, http: Request, name: str) -> dict[str, Any]:
        await self._runs.check_run(http, name)

        def describe() -> dict[str, Any]:
            from lmray.sweep.overview import describe_sweep

            return describe_sweep(self._pull(name))

        return await call_store(describe)

    async def promote_trial(self, http: Request, name: str, id: str) -> dict[str, Any]:
        await self._runs.check_run(http, name)

        def promote() -> str:
            from lmray.sweep.overview import promote_trial

            return promote_trial(self._pull(name), id, Artifacts(self._store, actor=get_actor(http))).ref

        return {"artifact": await call_store(promote)}

    async def get_cluster(self, http: Request) -> dict[str, Any]:
        """The jobs as `lmray jobs list` has them, and the unfinished ones of this endpoint's teams."""
        authorize_admin(http)
        team_admin = getattr(http.app.state, "team_admin", None)
        team_jobs = await team_admin.describe_active() if team_admin else []
        return await call_store(self._describe_cluster) | {"team_jobs": team_jobs}

    async def act_on_job(self, http: Request, id: str, action: str) -> dict[str, Any]:
        """`stop` or `resume`; a team's job is paused, resumed or cancelled as its team would."""
        authorize_admin(http)
        if id.startswith(("ftjob-", "batch_")) and hasattr(http.app.state, "team_admin"):
            return await http.app.state.team_admin.act_on(http, id, action)
        if action not in ("stop", "resume"):
            raise DataError("action", f"is `{action}`", allowed="stop, resume")
        run_id = await call_store(self._stop if action == "stop" else self._resume, id)
        audit(http, f"job.{action}", id)
        return {"id": run_id}

    async def list_endpoints(self, http: Request) -> dict[str, Any]:
        authorize_admin(http)

        def describe() -> dict[str, Any]:
            if (address := self._get_address()) is None:
                return {"data": [], "error": None}
            try:
                return {"data": _read_endpoints(address), "error": None}
            except LmrayError as error:
                return {"data": [], "error": str(error)}

        return await call_store(describe)

    def _pull(self, name: str) -> Any:
        storage = pull_named_run(name, self._store.location)
        assert storage is not None
        return storage.folder

    def _describe_cluster(self) -> dict[str, Any]:
        stored, num_older = read_stored_jobs(self._store, limit=MAX_RECORDS)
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

    def _stop(self, id: str) -> str:
        from lmray.on_ray.jobs.submission import find

        (run := find(id, self._require_address())).stop()
        return run.id

    def _resume(self, id: str) -> str:
        """Submits the job file that the run has stored."""
        from lmray.job import load
        from lmray.on_ray.jobs.submission import submit

        name = next((job["name"] for job in self._describe_cluster()["jobs"] if job["id"] == id), "")
        storage = pull_named_run(name, self._store.location) if name else None
        if storage is None or not (storage.folder / "job.yaml").is_file():
            raise DataError(f"job `{id}`", "has no run in this store to resume", hint="submit its job file again")
        job = load(storage.folder / "job.yaml").changed({"storage": self._store.location})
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
