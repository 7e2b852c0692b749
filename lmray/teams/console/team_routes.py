"""The console's routes for a team's files, jobs and models. Another team's are 404, as if they did not exist."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from html import escape
from pathlib import Path, PurePath
from typing import Any

from fastapi import Request
from pydantic import ValidationError

from lmray.common.redaction import redact_urls
from lmray.config import dump, is_name
from lmray.config.endpoint import HttpLimits
from lmray.config.writer import format_yaml_lines
from lmray.data.spec import READER_FIELDS
from lmray.errors import LmrayError
from lmray.evaluate.baseline_report import remove_next_run
from lmray.inference.protocol.failures import HttpError, RequestError
from lmray.job import ModelSpec
from lmray.launcher.summary import read_stored_result, summarize
from lmray.scheduling.resources.child import ChildTimeoutError, open_child
from lmray.serve.fine_tuning_plan import FineTuningPlan
from lmray.serve.http.audit import get_actor
from lmray.serve.http.auth import get_auth
from lmray.serve.http.body import parse_body, read_body
from lmray.serve.http.disconnect import await_unless_disconnected
from lmray.serve.http.routing import ModelRouter
from lmray.serve.keys import ApiKey, get_team
from lmray.store.metrics.page import render_heading
from lmray.store.runs.listing import RUNS_FOLDER
from lmray.teams.console.store_routes import describe_views, read_report
from lmray.teams.console.versions import change_production, describe_models
from lmray.teams.fine_tuning.jobs import FineTuningJobs
from lmray.teams.fine_tuning.record import FineTuningRecord, Validation
from lmray.teams.fine_tuning.request import DataOptions
from lmray.teams.service import Teams

READ_WITHIN_MEMORY = "lmray.teams.console.preview:read_within_memory"
PREVIEW_READER = "lmray.teams.console.preview:preview_file"
PREVIEW_TIMEOUT_S = 60.0
MAX_PREVIEWS = 2
"""Child processes that read files at the same time."""


class TeamRoutes:
    def __init__(
        self,
        teams: Teams,
        jobs: FineTuningJobs,
        plan: FineTuningPlan,
        limits: HttpLimits,
        router: ModelRouter,
        *,
        can_operate: bool,
    ):
        self._teams = teams
        self._jobs = jobs
        self._plan = plan
        self._limits = limits
        self._router = router
        self._views = describe_views(can_operate=can_operate)
        self._previews = asyncio.Semaphore(MAX_PREVIEWS)

    async def get_session(self, http: Request) -> dict[str, Any]:
        """What the request's key may do."""
        auth = get_auth(http)
        if auth.has_keys and (admin := auth.find_admin(http)) is not None:
            return {"key": admin.name, "team": None, "can_train": False, "can_browse": True, **self._views}
        key: ApiKey | None = auth.require_key(http)
        return {
            "key": key and key.name,
            "team": get_team(key),
            "can_train": key is None or key.training is not None,
            "can_browse": key is None,
            **(self._views if key is None else {}),
            "base_models": [name for name in self._plan.bases if key is None or key.can_access(name)],
            "max_file_bytes": self._plan.max_file_bytes,
        }

    async def preview_file(self, http: Request, id: str, to_answer: bool = False) -> dict[str, Any]:
        """A file `to_answer` needs only its input columns to be readable."""
        self._teams.authorize(http)
        options = parse_reader_options(http.query_params) | {"keeps_bad_cells": to_answer}
        return await self.read_in_child(http, id, PREVIEW_READER, options)

    async def read_in_child(self, http: Request, id: str, reader: str, options: Mapping[str, Any]) -> dict[str, Any]:
        """What the function `reader` returns for the team's file `id`."""
        team, _ = self._teams.authorize(http)
        file = await self._teams.call(self._teams.files.get, team, id)
        path = await self._teams.call(self._teams.files.localize, file)
        async with self._previews:
            return await asyncio.to_thread(_run_child, reader, path, file.filename, options)

    async def run_preflight(self, http: Request) -> dict[str, Any]:
        """Checks the body of a request to create a job. A client that leaves ends the check."""
        key = get_auth(http).require_training(http)
        body = parse_body(await read_body(http, self._limits))
        check = self._jobs.check(get_team(key), body, may_use=key.can_access if key else bool)
        return summarize_validation(await await_unless_disconnected(http, check))

    async def get_held_out(self, http: Request, id: str) -> dict[str, Any]:
        """The first validation rows, and the `columns` that inputs were read from; none before the job is validated."""
        validation = await self._teams.call(self._jobs.read_validation, self._teams.authorize(http)[0], id)
        if validation is None or not validation.job:
            return {"rows": [], "num_rows": 0}
        mapping = validation.job["data"]["train"][0]["mapping"]
        prompt = mapping.get("prompt") or mapping.get("instruction")
        columns = {"prompt": prompt, "context": mapping.get("input"), "system": mapping.get("system")}
        num_rows = validation.report["data"]["eval_examples"] if validation.held_out else 0
        return {"rows": validation.held_out, "num_rows": num_rows, "columns": columns}

    async def get_yaml(self, http: Request, id: str) -> dict[str, Any]:
        """Null before the job is validated."""
        team, _ = self._teams.authorize(http)
        return {"yaml": await self._teams.call(self._format_yaml, team, id, has_keys=get_auth(http).has_keys)}

    async def get_report(self, http: Request, id: str) -> dict[str, Any]:
        """As a JSON string, so that no browser renders it with the console's origin."""
        return {"html": await self._teams.call(self._read_report, self._teams.authorize(http)[0], id)}

    async def get_summary(self, http: Request, id: str) -> dict[str, Any]:
        """Null until the job's run has ended."""
        return {"summary": await self._teams.call(self._read_summary, self._teams.authorize(http)[0], id)}

    async def list_models(self, http: Request) -> dict[str, Any]:
        return {"data": await self._teams.call(describe_models, self._jobs.records, self._teams.authorize(http)[0])}

    async def promote(self, http: Request, force: bool = False) -> dict[str, Any]:
        """`{"model": NAME}`, the name of a version, which its model's production name answers with from now on.
        `?force=true` overrules a refusal."""
        return await self._change(http, is_rollback=False, force=force)

    async def roll_back(self, http: Request) -> dict[str, Any]:
        """`{"model": NAME}`, a production name, which gets its previous version."""
        return await self._change(http, is_rollback=True)

    def _read_report(self, team: str, id: str) -> str | None:
        record = self._jobs.records.get(team, id)
        if (html := read_report(self._teams.store, record.run_name)) is None:
            return None
        return redact_report(html, self._list_public_names(record))

    def _read_summary(self, team: str, id: str) -> dict[str, Any] | None:
        record = self._jobs.records.get(team, id)
        result = read_stored_result(self._teams.store, f"{RUNS_FOLDER}/{record.run_name}")
        if result is None:
            return None

        # The job's messages have the run's warnings in the terms of a request, and without the server's paths.
        warnings = [message.text for message in record.messages if message.level == "warn"]
        details = {**result.details, "warnings": warnings, "plan_warnings": []}
        summary = summarize(replace(result, details=details), None)

        names = self._list_public_names(record)
        lines = [replace(line, text=_replace_names(line.text, names)) for line in summary.lines]
        return replace(summary, lines=lines).to_json()

    def _list_public_names(self, record: FineTuningRecord) -> dict[str, str]:
        """For each path on the server that a job's run may show, the name that its team knows."""
        store = self._teams.store
        files = self._teams.files
        used = [file for file in files.iterate(record.team) if file.id in record.file_ids]
        roots = (store.location, str(store.root))
        names = {f"{root}/{files.get_key(file)}": file.filename for root in roots for file in used}
        names |= {Path(files.get_key(file)).name: file.filename for file in used}  # as the tables of rows have it
        return names | {record.template["model"]["source"]: record.request.model, **dict.fromkeys(roots, "STORE")}

    def _format_yaml(self, team: str, id: str, *, has_keys: bool) -> str | None:
        record = self._jobs.records.get(team, id)
        validation = self._jobs.read_validation(team, id)
        if validation is None or not validation.job:
            return None
        names = {file.id: PurePath(file.filename).name for file in self._teams.files.iterate(team)}
        return format_job_file(
            validation.job,
            name=record.request.suffix if is_name(record.request.suffix) else "fine-tuned",
            filenames=[names.get(file, "DELETED-FILE") for file in record.file_ids],
            base=record.request.model if has_keys else None,
        )

    async def _change(self, http: Request, *, is_rollback: bool, force: bool = False) -> dict[str, Any]:
        key = get_auth(http).require_training(http)
        body = parse_body(await read_body(http, self._limits))
        if not isinstance(body, dict) or body.keys() != {"model"} or not isinstance(body["model"], str):
            raise RequestError("model", "is missing, or is not the only field", allowed='{"model": "ft:..."}')
        options = {"key": key, "actor": get_actor(http), "is_rollback": is_rollback, "force": force}
        model = await self._teams.call(change_production, self._jobs.records, body["model"], **options)
        self._router.expire_fine_tuned()
        try:
            await self._router.resolve(model["name"], key)
        except HttpError:
            model["warnings"] = [f"This endpoint does not serve its base model `{model['base']}`"]
        except LmrayError as error:  # the stage has changed all the same
            model["warnings"] = [f"This endpoint does not serve it: {error}"]
        return model


def parse_reader_options(query: Mapping[str, str]) -> dict[str, Any]:
    try:
        options = DataOptions.model_validate(
            {name: query[name] for name in READER_FIELDS if name in query}, strict=False
        )
    except ValidationError as error:
        problem = error.errors()[0]
        raise RequestError(str(problem["loc"][0]), problem["msg"].removeprefix("Value error, ")) from None
    return options.model_dump(include=READER_FIELDS)


def make_child_environment() -> dict[str, str]:
    """The environment of a child process, which gets one thread: a pool for every core would count toward the child's
    memory limit, and slow the gateway."""
    return os.environ | {"OMP_NUM_THREADS": "1"}


def _run_child(reader: str, path: Path, name: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """The result of `reader`, or an `error` if it exceeds its time or its memory."""
    environment = make_child_environment()
    try:
        with open_child("the reader", environment=environment, timeout_s=PREVIEW_TIMEOUT_S, is_quiet=True) as child:
            return child.call(READ_WITHIN_MEMORY, reader, path, name, **options)
    except ChildTimeoutError:
        problem = f"its rows were not read within {PREVIEW_TIMEOUT_S:g} s"
    except LmrayError:  # its text may have the server's paths
        problem = "its reader failed, or needs too much memory"
    return {"error": f"{name}: {problem}\n  hint: save it as CSV UTF-8 or JSONL", "sheets": []}


def summarize_validation(validation: Validation) -> dict[str, Any]:
    """Row counts, bad rows, examples with their loss mask, time and memory; or the `error`."""
    if validation.error is not None:
        return {"error": validation.error.message}
    report = validation.report
    data = validation.report["data"]
    empty = [f"{where}: the answer is empty" for where in data["findings"]["empty_rows"]]
    empty += [f"{where}: the prompt is empty" for where in data["findings"].get("without_input", ())]
    return {
        "rows": data["row_counts"],
        "bad_rows": [*data.get("bad_rows", {}).get("named", ()), *empty],
        "unused_columns": [name for names in data["findings"]["unused_columns"].values() for name in names],
        "warnings": [warning for warning in validation.warnings if warning not in validation.row_warnings],
        "examples": report["examples"],
        "steps": report["steps"],
        "seconds": report["preflight"]["total_seconds"],
        "memory": {"needed": report["memory_bytes"]["total"], "available": report["preflight"]["worker_memory_bytes"]},
        "lines": [*validation.lines, *validation.warnings],
    }


def format_job_file(job: Mapping[str, Any], *, name: str, filenames: Sequence[str], base: str | None) -> str:
    """`job` as a file for `lmray run`: a run of its own called `name`, which reads the training file and the validation
    file from `filenames`. With `base`, the model's public name, nothing in it tells about the server."""
    defaults = dump(ModelSpec(source="-"))
    data = dict(job["data"])
    model = {key: value for key, value in job["model"].items() if value != defaults.get(key)}
    if base is not None and model["source"].startswith("/"):
        model["source"] = base
    data["train"] = [data["train"][0] | {"source": filenames[0]}]
    if len(filenames) > 1:
        data["eval"] = {"sources": [data["eval"]["sources"][0] | {"source": filenames[1]}]}
    tree = {"kind": "train", "name": name, "model": model, "data": data}
    hidden = ("storage", *(("report_to",) if base is not None else ()))
    tree |= {key: value for key, value in job.items() if key not in (*tree, *hidden)} | {"output": {"artifact": name}}
    lines = format_yaml_lines(redact_urls(tree))
    return "\n".join(["# Keep the data in the same folder as this file.", *lines, ""])


def redact_report(html: str, names: Mapping[str, str]) -> str:
    """A training report with each key of `names` replaced by its value, and without its last section: the job as the
    server ran it, with the operator's settings. The command to try next goes too, since it may repeat those."""
    html = remove_next_run(html)
    escaped = {escape(text): escape(name) for text, name in names.items()}
    return _replace_names(html.partition(render_heading("Job"))[0], escaped)


def _replace_names(text: str, names: Mapping[str, str]) -> str:
    pattern = "|".join(map(re.escape, sorted(names, key=len, reverse=True)))
    return re.sub(pattern, lambda match: names[match[0]], text)
