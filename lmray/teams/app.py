"""Mounts the team service on the gateway of an inference endpoint."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from fastapi import FastAPI

from lmray.serve.fine_tuning_plan import FineTuningPlan
from lmray.serve.http.build import ModelReplicas, build_inference_app
from lmray.serve.http.extension import GatewayParts
from lmray.serve.plan import ServePlan
from lmray.store.storage.store import Store
from lmray.teams.console.cluster_routes import Cluster
from lmray.teams.console.routes import add_console
from lmray.teams.fine_tuned_catalog import FineTunedCatalog
from lmray.teams.fine_tuning.jobs import FineTuningJobs
from lmray.teams.http.admin import add_team_admin_routes
from lmray.teams.http.batches import add_batch_routes
from lmray.teams.http.files import add_file_routes
from lmray.teams.http.fine_tuning import add_fine_tuning_routes
from lmray.teams.http.openapi import add_to_document
from lmray.teams.queue import JobQueue
from lmray.teams.service import Teams


@dataclass(frozen=True)
class TeamService:
    """The `Extension` of a gateway. Every endpoint serves the teams' models that its store has; only one with
    `fine_tuning` gets the routes that make them."""

    queue: JobQueue | None = None
    """Runs the jobs. An endpoint with `fine_tuning` needs one."""
    cluster: Cluster | None = None
    """Gives the console its views for operators."""

    def open_models(self, plans: Sequence[ServePlan], store: Store) -> FineTunedCatalog:
        bases = {plan.model_name: plan.adapter_requirements for plan in plans}
        return FineTunedCatalog(store, bases, plans[0].endpoint)

    def has_console(self, plan: ServePlan) -> bool:
        return plan.fine_tuning is not None and plan.page

    def mount(self, gateway: GatewayParts) -> None:
        plan = gateway.plans[0]
        if plan.fine_tuning is None:
            return
        assert self.queue is not None, "fine-tuning needs a job queue"

        teams, jobs = add_fine_tuning(gateway, plan.fine_tuning, self.queue)
        add_batch_routes(gateway, teams)
        admin = add_team_admin_routes(gateway, teams, jobs)

        if self.has_console(plan):
            add_console(gateway, teams, jobs, admin, self.cluster)


def add_fine_tuning(gateway: GatewayParts, plan: FineTuningPlan, queue: JobQueue) -> tuple[Teams, FineTuningJobs]:
    """Adds the routes for files and fine-tuning jobs, and starts the thread that follows `queue`."""
    app = gateway.app
    limits = gateway.plans[0].limits
    teams = Teams(gateway.store, gateway.plans[0].endpoint, queue)
    jobs = FineTuningJobs(teams, plan)
    # For whoever runs the app without a server and must poll or close the service. No route reads them.
    app.state.teams = teams
    app.state.fine_tuning = jobs

    add_file_routes(app, teams, max_file_bytes=plan.max_file_bytes, limits=limits)
    add_fine_tuning_routes(gateway, teams, jobs)
    add_to_document(gateway.openapi, max_file_bytes=plan.max_file_bytes)

    app.router.on_shutdown.append(teams.close)
    teams.start()
    return teams, jobs


def build_endpoint_app(
    models: Sequence[ModelReplicas], *, queue: JobQueue | None = None, cluster: Cluster | None = None
) -> FastAPI:
    """The whole app of a gateway: the inference endpoint in front of `models`, with the `TeamService`."""
    return build_inference_app(models, TeamService(queue, cluster))
