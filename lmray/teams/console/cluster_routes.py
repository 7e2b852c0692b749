"""The console's routes for live sweeps, the cluster's jobs and its endpoints.

Like the store's routes, they need an admin key where there are keys. Imports are local: a gateway whose console nobody
opens does not pay for them.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, Protocol

from fastapi import Request

from lmray.artifacts.artifact import Artifacts
from lmray.errors import DataError
from lmray.runs.storage import pull_named_run
from lmray.serve.http.audit import audit, get_actor
from lmray.storage.store import Store
from lmray.teams.console.store_routes import StoreRoutes, authorize_admin, call_store
from lmray.teams.http.admin import TeamAdmin


class Cluster(Protocol):
    """The cluster as the console sees it. Calls block. `lmray.on_ray.console` implements it for Ray."""

    def describe(self, store: Store) -> dict[str, Any]:
        """The cluster's resources, and its `jobs` together with those that `store` records. A failure is in `error`."""
        ...

    def describe_endpoints(self) -> dict[str, Any]:
        """Lists the cluster's endpoints in `data`. A failure to list them is in `error`."""
        ...

    def stop(self, id: str) -> str:
        """Stops a job, and returns its full id."""
        ...

    def resume(self, id: str, store: Store) -> str:
        """Submits the run of a job in `store` again, and returns the new job's id."""
        ...


class ClusterRoutes:
    """`team_admin` is None in a console without a gateway, which has no teams."""

    def __init__(self, runs: StoreRoutes, cluster: Cluster, team_admin: TeamAdmin | None):
        self._runs = runs
        self._store = runs.store
        self._cluster = cluster
        self._team_admin = team_admin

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
        team_jobs = []
        if self._team_admin is not None:
            team_jobs = await self._team_admin.describe_active()
        return await call_store(self._cluster.describe, self._store) | {"team_jobs": team_jobs}

    async def act_on_job(self, http: Request, id: str, action: str) -> dict[str, Any]:
        """`stop` or `resume`; a team's job is paused, resumed or cancelled as its team would."""
        authorize_admin(http)
        if id.startswith(("ftjob-", "batch_")) and self._team_admin is not None:
            return await self._team_admin.act_on(http, id, action)

        if action == "stop":
            run_id = await call_store(self._cluster.stop, id)
        elif action == "resume":
            run_id = await call_store(self._cluster.resume, id, self._store)
        else:
            raise DataError("action", f"is `{action}`", allowed="stop, resume")
        audit(http, f"job.{action}", id)
        return {"id": run_id}

    async def list_endpoints(self, http: Request) -> dict[str, Any]:
        authorize_admin(http)
        return await call_store(self._cluster.describe_endpoints)

    def _pull(self, name: str) -> Path:
        storage = pull_named_run(name, self._store.location)
        assert storage is not None
        return storage.folder
