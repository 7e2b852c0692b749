"""What the console shows of a Ray cluster and does to its jobs; and the console without a model.

Imports are local: a gateway whose console nobody opens does not pay for them.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from typing import Any
from urllib.parse import urlsplit

from fastapi import FastAPI

from lmray.common.redaction import redact
from lmray.errors import DataError, LmrayError
from lmray.launcher import job_files
from lmray.launcher.listing import is_control_job, is_same_job
from lmray.launcher.records import FOLDER, read_records
from lmray.launcher.state import JobRecord
from lmray.on_ray.dashboard.cluster_state import NODES_PATH, get_rows, parse_nodes
from lmray.on_ray.dashboard.serve_state import SERVE_PATH, list_endpoints
from lmray.on_ray.private import HEAD_NODE_RESOURCE
from lmray.serve.http.audit import add_audit
from lmray.serve.keys import ApiKey
from lmray.store.storage.store import Store
from lmray.teams.console.job_rows import RecordFollower, make_rows
from lmray.teams.console.routes import STANDALONE_ENDPOINT, make_store_app

MAX_LOG_CHARS = 200_000
Address = Callable[[], str | None]
"""Returns the address of the cluster's dashboard; None if there is no cluster."""


def make_views_app(store: Store, key: ApiKey, address: str | None, *, notice: str | None = None) -> FastAPI:
    """The console of a store and a cluster for the holder of `key`, with no model. Each view begins with `notice`."""
    app = make_store_app(store, key, RayCluster(lambda: address), notice=notice)
    add_audit(app, store, STANDALONE_ENDPOINT)
    return app


class RayCluster:
    """The console's `Cluster`, by the Jobs API and the dashboard of Ray."""

    def __init__(self, get_address: Address):
        self._get_address = get_address
        self._followers: dict[str, RecordFollower] = {}

    def describe_endpoints(self) -> dict[str, Any]:
        if (address := self._get_address()) is None:
            return {"data": [], "error": None}
        try:
            return {"data": _read_endpoints(address), "error": None}
        except LmrayError as error:
            return {"data": [], "error": str(error)}

    def describe(self, store: Store) -> dict[str, Any]:
        infos = []
        published = {}
        facts = {"resources": [], "gpu_use": None, "dashboard": None, "error": None}
        try:
            if (address := self._get_address()) is not None:
                from lmray.on_ray.jobs.submission import fetch_records, list_jobs

                infos = list_jobs(address)
                published = fetch_records([info for info in infos if not info.status.is_terminal()], address)
                facts |= _read_resources(address)
        except LmrayError as error:
            facts["error"] = str(error)

        # After the cluster: a submission that it lists as ended has written its last record by then.
        stored = self._followers.setdefault(store.location, RecordFollower(store)).read()
        return facts | {
            "jobs": make_rows(stored, infos, published),
            "num_older": stored.num_older,
            "num_unread": stored.num_unread,
            "grafana": os.environ.get("RAY_GRAFANA_IFRAME_HOST"),
        }

    def read_log(self, id: str, record_name: str | None, store: Store) -> dict[str, Any]:
        record = None
        if record_name is not None:
            record = next(iter(read_records(store, [f"{FOLDER}/{record_name}.json"])), None)

        text = self._fetch_log(id, record)
        source = "cluster"
        if not text and record is not None:
            text = job_files.read_log(store, record)
            source = "store"
        if not text:
            return {"log": None, "source": None, "is_cut": False}
        return {"log": redact(text)[-MAX_LOG_CHARS:], "source": source, "is_cut": len(text) > MAX_LOG_CHARS}

    def _fetch_log(self, id: str, record: JobRecord | None) -> str | None:
        """None unless the cluster has this very job. The log of a command may hold a new key, and is never shown."""
        with suppress(LmrayError):
            if (address := self._get_address()) is not None:
                from lmray.on_ray.jobs.submission import find

                run = find(id, address)
                info = run.info()
                if run.id == id and not is_control_job(info) and (record is None or is_same_job(record, info)):
                    return run.logs()
        return None

    def _require_address(self) -> str:
        if (address := self._get_address()) is None:
            raise DataError("the console", "has no cluster", hint="lmray ui --address http://HOST:8265")
        return address

    def stop(self, id: str) -> str:
        from lmray.on_ray.jobs.submission import find

        (run := find(id, self._require_address())).stop()
        return run.id

    def resume(self, id: str, store: Store) -> str:
        from lmray.on_ray.jobs.resume import resume_job

        return resume_job(id, store, self._require_address()).id


def _read_endpoints(address: str) -> list[dict[str, Any]]:
    from lmray.on_ray.jobs.client import connect, query_dashboard, query_jobs

    client = connect(address)
    details = query_dashboard(client, SERVE_PATH) or {}
    host = urlsplit(client.get_address()).hostname or ""
    endpoints = list_endpoints(details, query_jobs(client) or (), host=host, fetch=partial(query_dashboard, client))
    return [asdict(endpoint) for endpoint in endpoints]


def _read_resources(address: str) -> dict[str, Any]:
    """`used` is None where Ray's monitor does not report it, and `gpu_use` without GPUs or where it is unknown."""
    from lmray.on_ray.dashboard.gpu_use import fetch_gpu_use
    from lmray.on_ray.jobs.client import connect, query_dashboard
    from lmray.on_ray.jobs.submission import STATUS_PATH

    client = connect(address)
    nodes = parse_nodes(response) if (response := query_dashboard(client, NODES_PATH)) else ()
    status = ((query_dashboard(client, STATUS_PATH) or {}).get("data") or {}).get("clusterStatus") or {}
    usage = {name.upper(): pair for name, pair in (status.get("loadMetricsReport") or {}).get("usage", {}).items()}
    totals = {"GPU": sum(node.gpus for node in nodes), "CPU": sum(node.cpus for node in nodes)}
    resources = [{"name": name, "total": total, "used": usage.get(name, [None])[0]} for name, total in totals.items()]

    gpu_use = None
    if response and totals["GPU"]:
        heads = (node["node_id"] for node in get_rows(response) if HEAD_NODE_RESOURCE in node["resources_total"])
        used = usage.get("GPU", [None])[0]
        if use := fetch_gpu_use(partial(query_dashboard, client), next(heads, ""), total=totals["GPU"], used=used):
            gpu_use = asdict(use)
    return {"resources": resources, "gpu_use": gpu_use, "num_nodes": len(nodes), "dashboard": client.get_address()}
