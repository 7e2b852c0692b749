"""The console's read-only routes over the whole store: runs of every kind, and the model registry.

They show all teams' work, so they need an admin key.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterable
from dataclasses import asdict
from typing import Annotated, Any, Literal, TypeVar

from fastapi import Query, Request

from lmray.errors import ArtifactError, ConfigError, RemoteError
from lmray.inference.protocol.failures import HttpError, RequestError, error_body
from lmray.launcher.summary import Line, Summary, Table, read_stored_result, summarize
from lmray.serve.http.auth import get_auth
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.artifacts.overview import MainScore, find_endpoints, find_main_scores
from lmray.store.run_folder import RunFolder
from lmray.store.runs.index import IndexedRun, RunIndex, select_finite, sort_runs
from lmray.store.runs.listing import RUNS_FOLDER, is_run_name
from lmray.store.storage.store import Store
from lmray.store.upgrade.endpoints import upgrade_report
from lmray.teams.fine_tuned import ModelOwners

REPORTS = (RunFolder.REPORT, RunFolder.COMPARISON)
MAX_COMPARED = 10
MAX_LISTED = 200
LISTS = {"sweep": "sweeps", "pipeline": "pipelines"}
"""Kind -> the list that has it, if that is not `runs`."""
T = TypeVar("T")


def read_report(store: Store, run: str) -> str | None:
    """The HTML report of `run`; None if it has none."""
    page = next(filter(None, (_read_text(store, run, name) for name in REPORTS)), None)
    if page is None:
        return None
    return upgrade_report(page, _read_text(store, run, RunFolder.JOB) or "")


def _read_text(store: Store, run: str, name: str) -> str | None:
    content = store.get(f"{RUNS_FOLDER}/{run}/{name}")
    return None if content is None else content.decode(errors="replace")


async def call_store(work: Callable[..., T], *arguments: object) -> T:
    """Runs `work` on a thread. Raises RemoteError (503) if the store fails, and HttpError (400) for a wrong name."""
    try:
        return await asyncio.to_thread(work, *arguments)
    except OSError as error:
        raise RemoteError("store", f"the store is unavailable: {error.strerror or 'no response'}") from None
    except ConfigError as error:
        raise HttpError(400, error_body(str(error), code="invalid_value")) from None


class StoreRoutes:
    """`endpoint`: the one whose teams' models get their names."""

    def __init__(self, store: Store, endpoint: str):
        self.store = store
        self._endpoint = endpoint
        self.index = RunIndex(store)
        self._owners = ModelOwners(store)

    async def list_runs(
        self,
        http: Request,
        kinds: Annotated[str | None, Query(alias="list")] = None,
        search: str = "",
        sort: str = "time",
        order: Literal["asc", "desc"] = "desc",
        offset: Annotated[int, Query(ge=0)] = 0,
        limit: Annotated[int, Query(ge=1, le=MAX_LISTED)] = MAX_LISTED,
    ) -> dict[str, Any]:
        """A page of the runs in which every word of `search` occurs, and the `fields` that they can be sorted by."""
        authorize_admin(http)

        def read_page() -> dict[str, Any]:
            words = search.lower().split()
            listed = [run for run in self.index.list_runs() if kinds in (None, LISTS.get(run.kind, "runs"))]
            labels = self._find_labels(map(_get_artifact_name, listed))
            texts = (f"{run.text} {run.state} {_get_label(run, labels) or ''}".lower() for run in listed if words)
            found = [run for run, text in zip(listed, texts, strict=False) if all(word in text for word in words)]
            runs = sort_runs(found if words else listed, sort, is_descending=order == "desc")
            page = [_describe_run(run, labels) | {"sorted_by": run.get(sort)} for run in runs[offset : offset + limit]]
            fields = set[str]().union(*(run.metrics for run in listed), *(run.settings for run in listed))
            return {"data": page, "total": len(runs), "fields": sorted(fields)}

        return await call_store(read_page)

    async def get_curves(self, http: Request, metric: str = "train.loss") -> dict[str, Any]:
        """For each `run` of the query, a name or `SWEEP/trials/ID`: the points of `metric`, and its settings."""
        authorize_admin(http)
        if not 1 <= len(paths := http.query_params.getlist("run")) <= MAX_COMPARED:
            raise RequestError("run", f"is given {len(paths)} times", allowed=f"1 to {MAX_COMPARED}")
        for name in {re.sub(r"/trials/[\w-]+\Z", "", path) for path in paths}:
            await self.check_run(http, name)

        def read() -> dict[str, Any]:
            curves = [self.index.read_curves(path) for path in paths]
            data = []
            for path, own in zip(paths, curves, strict=True):
                data.append(
                    {"name": path, "points": own.get(metric, []), "settings": self.index.read_run(path).settings}
                )
            return {"data": data, "metrics": sorted(set[str]().union(*curves))}

        return await call_store(read)

    async def get_run(self, http: Request, name: str) -> dict[str, Any]:
        run = await self.check_run(http, name)
        labels = await call_store(self._find_labels, [_get_artifact_name(run)])
        return _describe_run(run, labels) | {"summary": await call_store(self._read_summary, name)}

    async def get_report(self, http: Request, name: str) -> dict[str, Any]:
        """As a JSON string, so that no browser renders it with the console's origin."""
        await self.check_run(http, name)
        return {"html": await call_store(read_report, self.store, name)}

    async def get_yaml(self, http: Request, name: str) -> dict[str, Any]:
        await self.check_run(http, name)
        return {"yaml": await call_store(_read_text, self.store, name, RunFolder.JOB)}

    async def list_artifacts(self, http: Request) -> dict[str, Any]:
        authorize_admin(http)
        return {"data": await call_store(self._describe_artifacts)}

    async def check_run(self, http: Request, name: str) -> IndexedRun:
        """Raises HttpError unless `name` is that of a run in the store, so it is never a path."""
        authorize_admin(http)
        if is_run_name(name) and (run := await call_store(self.index.find_run, name)):
            return run
        raise HttpError(404, error_body(f"no such run: `{name}`", code="not_found"))

    def _read_summary(self, name: str) -> dict[str, Any] | None:
        """None until the run has ended."""
        try:
            result = read_stored_result(self.store, f"{RUNS_FOLDER}/{name}")
        except ArtifactError as error:  # the run's curves and its job can still be shown
            return Summary("no result", Table(), [Line("warning", str(error))]).to_json()
        return None if result is None else summarize(result, None).to_json()

    def _find_labels(self, artifacts: Iterable[str]) -> dict[str, str]:
        """Team and name of the fine-tuned models among `artifacts`, whose names are digests."""
        models = self._owners.find(artifacts).values()
        visible = [model for model in models if model.endpoint in (self._endpoint, "")]
        return {model.artifact: f"{model.team} / {model.suffix or 'unnamed'}" for model in visible}

    def _describe_artifacts(self) -> list[dict[str, Any]]:
        """Versions newest first. One that cannot be read is listed with its `error`."""
        registry = Artifacts(self.store)
        names = registry.names()
        labels = self._find_labels(names)
        # The first run that registered a version.
        runs = {run.artifact: run.name for run in sort_runs(self.index.list_runs(), "time", is_descending=True)}
        endpoints = find_endpoints(self.store)
        described = []
        for name in names:
            entry: dict[str, Any] = {"name": name, "label": labels.get(name), "versions": [], "error": None}
            try:
                stages = registry.stages(name)
                versions = registry.versions(name)
                scores = find_main_scores(self.store, versions)
                for version in reversed(versions):
                    row = _describe_version(version, stages, scores[version.ref])
                    row["run"] = runs.get(version.ref)
                    row["endpoints"] = None if endpoints is None else endpoints.get(version.ref, [])
                    entry["versions"].append(row)
            except ArtifactError as error:
                entry["error"] = str(error)
            described.append(entry)
        return described


def _get_artifact_name(run: IndexedRun) -> str:
    return (run.artifact or "").partition("@")[0]


def _get_label(run: IndexedRun, labels: dict[str, str]) -> str | None:
    return labels.get(_get_artifact_name(run))


def _describe_run(run: IndexedRun, labels: dict[str, str]) -> dict[str, Any]:
    fields = {name: getattr(run, name) for name in ("name", "kind", "state", "step", "time", "metrics", "owner")}
    return fields | {"label": _get_label(run, labels)}


def _describe_version(version: Artifact, stages: dict[str, str], score: MainScore | None) -> dict[str, Any]:
    return {
        "id": version.ref.partition("@")[2],
        "kind": version.kind,
        "base": version.base.get("source"),
        "stages": [stage for stage, id in stages.items() if id == version.id],
        "metrics": select_finite(version.metrics),
        "num_bytes": version.num_bytes,
        "created": version.created,
        "owner": version.owner,
        "score": asdict(score) if score else None,
    }


def authorize_admin(http: Request) -> None:
    """Raises HttpError: 401 without a valid key, 403 for a client's key."""
    auth = get_auth(http)
    if auth.find_admin(http) is None and auth.require_key(http) is not None:
        message = "the store's runs and models belong to all teams; they need an admin key"
        raise HttpError(403, error_body(message, code="not_allowed"))


def describe_views(*, can_operate: bool, has_models: bool = True) -> dict[str, bool]:
    """Tells the session of a key that may browse which further views this app has."""
    return {"can_operate": can_operate, "has_models": has_models}
