"""`/admin/jobs`: the unfinished fine-tuning jobs and batches of all teams, for an admin key."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from fastapi import Request

from lmray.inference.protocol.failures import HttpError, error_body
from lmray.serve.http.audit import audit
from lmray.serve.http.auth import get_auth
from lmray.serve.http.extension import GatewayParts
from lmray.teams.batch_record import BatchRecord, cancel_batch
from lmray.teams.dispatcher import QueuedRecord
from lmray.teams.fine_tuning.jobs import FineTuningJobs
from lmray.teams.fine_tuning.record import FineTuningRecord
from lmray.teams.records import Records
from lmray.teams.service import Teams


def add_team_admin_routes(gateway: GatewayParts, teams: Teams, jobs: FineTuningJobs) -> TeamAdmin:
    """Adds them; they give a 404 until the endpoint has an admin key. Returns their handlers, for the console."""
    admin = TeamAdmin(teams, jobs)
    gateway.app.add_api_route("/admin/jobs", admin.list, methods=["GET"])
    gateway.app.add_api_route("/admin/jobs/{id}/{action}", admin.act, methods=["POST"])
    return admin


class TeamAdmin:
    """Lists and changes the unfinished work of all teams."""

    def __init__(self, teams: Teams, jobs: FineTuningJobs):
        self._teams = teams
        self._jobs = jobs

    async def list(self, http: Request) -> dict[str, Any]:
        get_auth(http).require_admin(http)
        return {"data": await self.describe_active()}

    async def describe_active(self) -> Sequence[dict[str, Any]]:
        """Describes the teams' active work, oldest first."""
        records = await self._teams.call(self._teams.list_active)
        return [_describe(record) for record in sorted(records, key=lambda record: record.created_at)]

    async def act(self, http: Request, id: str, action: str) -> dict[str, Any]:
        get_auth(http).require_admin(http)
        return await self.act_on(http, id, action)

    async def act_on(self, http: Request, id: str, action: str) -> dict[str, Any]:
        """`cancel`; for a fine-tuning job also `pause` and `resume`. The caller has checked the key."""
        record = next((one for one in await self._teams.call(self._teams.list_active) if one.id == id), None)
        if isinstance(record, FineTuningRecord) and action in ("cancel", "pause", "resume"):
            kind = "fine_tuning"
            record, has_changed = await self._teams.call(self._jobs.act, record.team, id, action)
        elif isinstance(record, BatchRecord) and action == "cancel":
            batches = Records(self._teams.store, self._teams.endpoint, BatchRecord)
            kind = "batch"
            record, has_changed = await self._teams.call(cancel_batch, batches, record.team, id)
            self._teams.wake()
        else:
            raise HttpError(404, error_body(f"no unfinished job `{id}` that can {action}", code="not_found"))
        if has_changed:
            audit(http, f"{kind}.{action}", id, team=record.team)
        return _describe(record)


def _describe(record: QueuedRecord) -> dict[str, Any]:
    return {"kind": record.label, **record.model_dump(include={"id", "team", "created_at", "status", "paused", "why"})}
