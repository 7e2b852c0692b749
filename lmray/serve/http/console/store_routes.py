"""The console's read-only routes over the whole store: runs of every kind, and the model registry.

They show all teams' work, so they need an admin key, unless the endpoint has no keys.
"""

from __future__ import annotations

from typing import Any

from fastapi import Request

from lmray.artifacts.artifact import Artifact, Artifacts
from lmray.errors import ArtifactError
from lmray.runs.listing import RUNS_FOLDER, RunSummary, list_run_names, list_runs
from lmray.serve.http.console.versions import select_finite
from lmray.serve.models.fine_tuned import list_fine_tuned
from lmray.serve.protocol.failures import HttpError, error_body
from lmray.serve.teams.records import list_teams
from lmray.serve.teams.service import Teams
from lmray.storage.store import Store

REPORTS = ("report.html", "comparison.html")


def read_report(store: Store, run: str) -> str | None:
    """The HTML report of `run`; None if it has none."""
    return next(filter(None, (_read_text(store, run, name) for name in REPORTS)), None)


def _read_text(store: Store, run: str, name: str) -> str | None:
    content = store.get(f"{RUNS_FOLDER}/{run}/{name}")
    return None if content is None else content.decode(errors="replace")


class StoreRoutes:
    def __init__(self, teams: Teams):
        self._teams, self._store = teams, teams.store

    async def list_runs(self, http: Request) -> dict[str, Any]:
        """Newest first."""
        _authorize(http)
        return {"data": await self._teams.call(self._describe_runs)}

    async def get_run(self, http: Request, name: str) -> dict[str, Any]:
        await self._check_run(http, name)
        return (await self._teams.call(self._describe_runs, [name]))[0]

    async def get_report(self, http: Request, name: str) -> dict[str, Any]:
        """As a JSON string, so that no browser renders it with the console's origin."""
        await self._check_run(http, name)
        return {"html": await self._teams.call(read_report, self._store, name)}

    async def get_yaml(self, http: Request, name: str) -> dict[str, Any]:
        await self._check_run(http, name)
        return {"yaml": await self._teams.call(_read_text, self._store, name, "job.yaml")}

    async def list_artifacts(self, http: Request) -> dict[str, Any]:
        _authorize(http)
        return {"data": await self._teams.call(self._describe_artifacts)}

    async def _check_run(self, http: Request, name: str) -> None:
        """Raises HttpError unless `name` is among the store's runs, so it is never a path."""
        _authorize(http)
        if name not in await self._teams.call(list_run_names, self._store):
            raise HttpError(404, error_body(f"no such run: `{name}`", code="not_found"))

    def _list_labels(self) -> dict[str, str]:
        """Team and name of each fine-tuned model, whose artifact's name is a digest."""
        teams = list_teams(self._store, self._teams.endpoint)
        owned = (model for team in teams for model in list_fine_tuned(self._store, team, self._teams.endpoint))
        return {model.artifact: f"{model.team} / {model.suffix or 'unnamed'}" for model in owned}

    def _describe_runs(self, names: list[str] | None = None) -> list[dict[str, Any]]:
        labels = self._list_labels()
        return [_describe_run(run, labels) for run in reversed(list_runs(self._store, names))]

    def _describe_artifacts(self) -> list[dict[str, Any]]:
        """Versions newest first. One that cannot be read is listed with its `error`."""
        registry, labels = Artifacts(self._store), self._list_labels()
        runs = {run.artifact: run.name for run in reversed(list_runs(self._store))}  # the first that registered it
        described = []
        for name in registry.names():
            entry: dict[str, Any] = {"name": name, "label": labels.get(name), "versions": [], "error": None}
            try:
                stages, versions = registry.stages(name), reversed(registry.versions(name))
                entry["versions"] = [_describe_version(one, stages) | {"run": runs.get(one.ref)} for one in versions]
            except ArtifactError as error:
                entry["error"] = str(error)
            described.append(entry)
        return described


def _describe_run(run: RunSummary, labels: dict[str, str]) -> dict[str, Any]:
    fields = {name: getattr(run, name) for name in ("name", "kind", "state", "num_bytes", "time")}
    return fields | {"label": labels.get((run.artifact or "").partition("@")[0]), "metrics": select_finite(run.metrics)}


def _describe_version(version: Artifact, stages: dict[str, str]) -> dict[str, Any]:
    return {
        "id": version.ref.partition("@")[2],
        "kind": version.kind,
        "base": version.base.get("source"),
        "stages": [stage for stage, id in stages.items() if id == version.id],
        "metrics": select_finite(version.metrics),
        "num_bytes": version.num_bytes,
        "created": version.created,
    }


def _authorize(http: Request) -> None:
    """Raises HttpError: 401 without a valid key, 403 for a client's key."""
    auth = http.app.state.auth
    if auth.find_admin(http) is None and auth.authenticate(http) is not None:
        message = "the store's runs and models belong to all teams; they need a key from `http.admin_keys_file`"
        raise HttpError(403, error_body(message, code="not_allowed"))
