"""`/admin/jobs`: the unfinished fine-tuning jobs and batches of all teams, for an admin key."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from fastapi import FastAPI, Request

from lmray.serve.fine_tuning.jobs import FineTuningJobs
from lmray.serve.fine_tuning.record import FineTuningRecord
from lmray.serve.http.audit import audit
from lmray.serve.http.batches.record import BatchRecord, cancel_batch
from lmray.serve.protocol.failures import HttpError, error_body
from lmray.serve.teams.dispatcher import QueuedRecord
from lmray.serve.teams.records import Records
from lmray.serve.teams.service import Teams


def add_team_admin_routes(app: FastAPI) -> None:
    """Adds them to an endpoint with `fine_tuning` and admin keys."""
    if not hasattr(app.state, "teams"):
        return
    routes = app.state.team_admin = _AdminRoutes(app.state.teams, app.state.fine_tuning)
    if hasattr(app.state, "admin_keyring"):
        app.add_api_route("/admin/jobs", routes.list, methods=["GET"])
        app.add_api_route("/admin/jobs/{id}/{action}", routes.act, methods=["POST"])


class _AdminRoutes:
    def __init__(self, teams: Teams, jobs: FineTuningJobs):
        self._teams = teams
        self._jobs = jobs

    async def list(self, http: Request) -> dict[str, Any]:
        http.app.state.auth.require_admin(http)
        return {"data": await self.describe_active()}

    async def describe_active(self) -> Sequence[dict[str, Any]]:
        """Oldest first."""
        records = await self._teams.call(self._teams.list_active)
        return [_describe(record) for record in sorted(records, key=lambda record: record.created_at)]

    async def act(self, http: Request, id: str, action: str) -> dict[str, Any]:
        http.app.state.auth.require_admin(http)
        return await self.act_on(http, id, action)

    async def act_on(self, http: Request, id: str, action: str) -> dict[str, Any]:
        """`cancel`; for a fine-tuning job also `pause` and `resume`. The caller has checked the key."""
        record = next((one for one in await self._teams.call(self._teams.list_active) if one.id == id), None)
        if isinstance(record, FineTuningRecord) and action in ("cancel", "pause", "resume"):
            kind = "fine_tuning"
            (record, has_changed) = await self._teams.call(self._jobs.act, record.team, id, action)
        elif isinstance(record, BatchRecord) and action == "cancel":
            batches = Records(self._teams.store, self._teams.endpoint, BatchRecord)
            kind = "batch"
            (record, has_changed) = await self._teams.call(cancel_batch, batches, record.team, id)
            self._teams.wake()
        else:
            raise HttpError(404, error_body(f"no unfinished job `{id}` that can {action}", code="not_found"))
        if has_changed:
            audit(http, f"{kind}.{action}", id, team=record.team)
        return _describe(record)


def _describe(record: QueuedRecord) -> dict[str, Any]:
    return {"kind": record.label, **record.model_dump(include={"id", "team", "created_at", "status", "paused", "why"})}
