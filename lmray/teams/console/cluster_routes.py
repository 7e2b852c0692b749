"""The console's routes for live sweeps, the cluster's jobs and its endpoints.

Like the store's routes, they need an admin key. Imports are local: a gateway whose console nobody opens does not
pay for them.
"""

from __future__ import annotations

import re
from functools import lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from fastapi import Request

from lmray.errors import DataError
from lmray.inference.protocol.failures import RequestError
from lmray.serve.http.audit import audit, get_actor
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.runs.listing import RUNS_FOLDER
from lmray.store.runs.storage import make_run_storage
from lmray.store.storage.store import Store, open_store
from lmray.teams.console.store_routes import StoreRoutes, authorize_admin, call_store
from lmray.teams.http.admin import TeamAdmin

if TYPE_CHECKING:
    from lmray.sweep.overview import SweepFollower

MAX_FOLLOWED_SWEEPS = 8
RECORD_NAME = re.compile(r"\d{8}T\d{12}-[\w.\-]{0,100}", re.ASCII)


class Cluster(Protocol):
    """The cluster as the console sees it. Calls block. `lmray.on_ray.console` implements it for Ray."""

    def describe(self, store: Store) -> dict[str, Any]:
        """The cluster's resources, and its `jobs` together with those that `store` records. A failure is in `error`."""
        ...

    def describe_endpoints(self) -> dict[str, Any]:
        """Lists the cluster's endpoints in `data`. A failure to list them is in `error`."""
        ...

    def read_log(self, id: str, record_name: str | None, store: Store) -> dict[str, Any]:
        """The end of a job's `log`, and its `source`: the `cluster`, else the `store`. `record_name`: the row's."""
        ...

    def stop(self, id: str) -> str:
        """Stops a job, and returns its full id."""
        ...

    def resume(self, id: str, store: Store) -> str:
        """Submits a job of `store` again, and returns the new job's id."""
        ...


class ClusterRoutes:
    """`team_admin` is None in a console without a gateway, which has no teams."""

    def __init__(self, runs: StoreRoutes, cluster: Cluster, team_admin: TeamAdmin | None):
        self._runs = runs
        self._store = runs.store
        self._cluster = cluster
        self._team_admin = team_admin
        self._get_follower = lru_cache(MAX_FOLLOWED_SWEEPS)(partial(_make_follower, runs.store))

    async def get_sweep(self, http: Request, name: str) -> dict[str, Any]:
        await self._runs.check_run(http, name)
        return await call_store(lambda: self._get_follower(name).describe())

    async def promote_trial(self, http: Request, name: str, id: str, force: bool = False) -> dict[str, Any]:
        await self._runs.check_run(http, name)

        def promote() -> dict[str, Any]:
            from lmray.sweep.overview import register_finished_trial
            from lmray.teams.console.versions import promote_from_console

            registry = Artifacts(self._store, actor=get_actor(http))
            version = register_finished_trial(self._pull_trial(name, id), id, registry)
            report = promote_from_console(registry, version.ref, force=force, names_endpoints=True)
            return {"artifact": version.ref} | report

        return await call_store(promote)

    async def get_cluster(self, http: Request) -> dict[str, Any]:
        """The jobs as `lmray jobs list` has them, and the unfinished ones of this endpoint's teams."""
        authorize_admin(http)
        team_jobs = []
        if self._team_admin is not None:
            team_jobs = await self._team_admin.describe_active()
        return await call_store(self._cluster.describe, self._store) | {"team_jobs": team_jobs}

    async def get_log(self, http: Request, id: str, record: str | None = None) -> dict[str, Any]:
        authorize_admin(http)
        if record is not None and not RECORD_NAME.fullmatch(record):
            raise RequestError("record", f"is `{record[:200]}`", allowed="the `record` of a job in the list")
        return await call_store(self._cluster.read_log, id, record, self._store)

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

    def _pull_trial(self, name: str, id: str) -> Path:
        """The local folder of the sweep `name`, with the files of its trial `id`, which a bucket keeps apart."""
        from lmray.sweep.record import name_repeat

        store = open_store(self._store.location, retry=None)
        sweep = make_run_storage(store, f"{RUNS_FOLDER}/{name}")
        sweep.pull()
        # A trial that was trained again has its weights in the folder of that repeat.
        for run in {id, name_repeat(id, 0)}.intersection(store.scan(f"{RUNS_FOLDER}/{name}/trials").folders):
            make_run_storage(store, f"{RUNS_FOLDER}/{name}/trials/{run}").pull()
        return sweep.folder


def _make_follower(store: Store, name: str) -> SweepFollower:
    from lmray.sweep.overview import SweepFollower

    return SweepFollower(store, name)
