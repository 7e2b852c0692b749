"""Adds the files and fine-tuning API to a gateway."""

from __future__ import annotations

from fastapi import FastAPI

from lmray.serve.fine_tuning.jobs import FineTuningJobs
from lmray.serve.http.teams.files import add_file_routes
from lmray.serve.http.teams.fine_tuning import add_fine_tuning_routes
from lmray.serve.http.teams.openapi import add_to_document
from lmray.serve.plan import ServePlan
from lmray.serve.teams.queue import JobQueue
from lmray.serve.teams.service import Teams
from lmray.storage.store import Store


def add_fine_tuning(app: FastAPI, plan: ServePlan, store: Store, queue: JobQueue | None) -> None:
    """If the plan has `fine_tuning`, adds the routes, and sets `app.state.teams` and `app.state.fine_tuning`."""
    if plan.fine_tuning is None:
        return
    assert queue is not None, "fine-tuning needs a job queue"
    teams = app.state.teams = Teams(store, plan.endpoint, queue)
    jobs = app.state.fine_tuning = FineTuningJobs(teams, plan.fine_tuning)
    add_file_routes(app, teams, max_file_bytes=plan.fine_tuning.max_file_bytes, timeout_s=plan.limits.body_timeout_s)
    add_fine_tuning_routes(app, teams, jobs, plan.limits)
    add_to_document(app.state.openapi, max_file_bytes=plan.fine_tuning.max_file_bytes)
    app.router.on_shutdown.append(teams.close)
    teams.start()
