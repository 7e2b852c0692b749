"""Assembles an endpoint's gateway from the plans of its base models. Runs in the gateway."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from fastapi import FastAPI
from transformers import PreTrainedTokenizerBase

from lmray.errors import ArtifactError, RemoteError
from lmray.models.loading.source import format_version
from lmray.models.loading.tokenizer import load_tokenizer
from lmray.models.vision.processor import get_image_processor
from lmray.serve.fine_tuning.jobs import FineTuningJobs
from lmray.serve.fleet.fleet import Fleet, Replicas
from lmray.serve.http.admin import add_admin_routes
from lmray.serve.http.audit import add_audit
from lmray.serve.http.console.routes import add_console
from lmray.serve.http.gateway import make_routed_app
from lmray.serve.http.quotas import RateLimiters
from lmray.serve.http.routed_model import ModelTokenizers, RoutedModel
from lmray.serve.http.routing import ModelRouter
from lmray.serve.http.settings import GatewaySettings
from lmray.serve.http.teams.admin import add_team_admin_routes
from lmray.serve.http.teams.batches import add_batch_routes
from lmray.serve.http.teams.files import add_file_routes
from lmray.serve.http.teams.fine_tuning import add_fine_tuning_routes
from lmray.serve.http.teams.openapi import add_to_document
from lmray.serve.models.canaries import Canaries
from lmray.serve.models.catalog import AdapterCatalog
from lmray.serve.models.fine_tuned_catalog import FineTunedCatalog
from lmray.serve.models.tokenizers import AdapterTokenizers
from lmray.serve.monitoring.monitor import Monitoring
from lmray.serve.plan import ServePlan, check_out
from lmray.serve.teams.queue import JobQueue
from lmray.serve.teams.service import Teams
from lmray.storage.store import Store, open_store


@dataclass(frozen=True)
class ModelReplicas:
    """One base model of an endpoint, with its replicas and those of its merged models."""

    plan: ServePlan
    replicas: Replicas
    merged: Mapping[str, Replicas]
    max_length: int
    max_concurrent: int
    """Concurrent completions per request."""


def build_endpoint_app(models: Sequence[ModelReplicas], *, queue: JobQueue | None = None) -> FastAPI:
    """The app with its API, monitoring and admin routes, in front of `models`. No replica is called. `queue`
    runs the jobs of an endpoint with `fine_tuning`."""
    plans = [model.plan for model in models]
    plan = plans[0]
    store = open_store(plans[0].store, retry=None)
    canaries = Canaries(store, plan.endpoint)
    monitoring = Monitoring(models[0].replicas, plan, None, store)
    fine_tuned = FineTunedCatalog(store, {one.model_name: one.adapter_requirements for one in plans}, plan.endpoint)
    fleets = [_make_fleet(model, store, canaries) for model in models]
    load = partial(_load_tokenizers, store=store, fine_tuned=fine_tuned, monitoring=monitoring)
    routed = [
        RoutedModel(fleet, _make_settings(model, fleet.catalog), partial(load, model.plan, fleet))
        for model, fleet in zip(models, fleets, strict=True)
    ]
    _load_all(routed)
    router = ModelRouter(routed, fine_tuned)
    app = make_routed_app(router, RateLimiters(plan.keys, store=store, endpoint=plan.endpoint))
    monitoring.add_to(app, router)
    add_admin_routes(app, list(zip(fleets, plans, strict=True)), monitoring.drift)
    add_fine_tuning(app, plan, store, queue)
    add_batch_routes(app, plans)
    add_team_admin_routes(app)
    add_console(app, plan)
    add_audit(app, store, plan.endpoint)  # last: its middleware must be the outermost
    return app


def build_gateway_app(
    plan: ServePlan, replicas: Replicas, merged: Mapping[str, Replicas], *, max_length: int, max_concurrent: int
) -> FastAPI:
    """`build_endpoint_app` for one base model."""
    return build_endpoint_app([ModelReplicas(plan, replicas, merged, max_length, max_concurrent)])


def _make_fleet(model: ModelReplicas, store: Store, canaries: Canaries) -> Fleet:
    plan = model.plan
    catalog = AdapterCatalog(store, plan.served, plan.adapter_requirements, reserved=plan.model_name)
    catalog.refresh()
    return Fleet(model.replicas, catalog, canaries, merged=model.merged, min_replicas=plan.min_replicas)


def _make_settings(model: ModelReplicas, catalog: AdapterCatalog) -> GatewaySettings:
    plan = model.plan
    return GatewaySettings(
        plan.model_name,
        model.max_length,
        keys=plan.keys,
        limits=plan.limits,
        filters=plan.filters,
        page=plan.page,
        separate_reasoning=plan.separate_reasoning,
        supports_images=plan.supports_images,
        allowed_image_hosts=plan.allowed_image_hosts,
        max_concurrent_completions=model.max_concurrent,
        aliases=lambda: catalog.aliases,
        sends_request_id=False,  # Ray Serve sends it
        pooling=plan.pooling,
        versions=tuple(filter(None, (format_version(plan.source, plan.digest), plan.stage))) if plan.pooling else (),
    )


def _load_all(models: Sequence[RoutedModel]) -> None:
    """Raises the first model's error only if none loads; otherwise a failed model is retried on its requests."""
    errors = []
    for model in models:
        try:
            model.load_or_log()
        except RemoteError as error:
            errors.append(error.__cause__ or error)
    if len(errors) == len(models):
        raise errors[0]


def _load_tokenizers(
    plan: ServePlan, fleet: Fleet, *, store: Store, fine_tuned: FineTunedCatalog, monitoring: Monitoring
) -> ModelTokenizers:
    """Also starts the drift detection of `fleet`, which needs the tokenizer."""
    tokenizer = _load_base_tokenizer(plan)
    if plan.pooling is not None:
        return ModelTokenizers(tokenizer, {})
    merged = {name: load_tokenizer(check_out(merged_plan)) for name, merged_plan in plan.merged.items()}
    fleet.observe = monitoring.watch(fleet.replicas, plan, tokenizer) or fleet.observe
    return ModelTokenizers(tokenizer, AdapterTokenizers(tokenizer, merged, fleet.catalog, store, fine_tuned=fine_tuned))


def _load_base_tokenizer(plan: ServePlan) -> PreTrainedTokenizerBase:
    tokenizer = load_tokenizer(check_out(plan), chat=plan.pooling is None, class_name=plan.tokenizer_class)
    if plan.supports_images and (processor := get_image_processor(tokenizer)) is not None:
        with suppress(ArtifactError):  # reported to requests with images
            _ = processor.placeholder  # loads it, and torch, before the first request
    return tokenizer


def add_fine_tuning(app: FastAPI, plan: ServePlan, store: Store, queue: JobQueue | None) -> None:
    """If the plan has `fine_tuning`, adds the routes, and sets `app.state.teams` and `app.state.fine_tuning`."""
    if plan.fine_tuning is None:
        return
    assert queue is not None, "fine-tuning needs a job queue"
    teams = app.state.teams = Teams(store, plan.endpoint, queue)
    jobs = app.state.fine_tuning = FineTuningJobs(teams, plan.fine_tuning)
    add_file_routes(app, teams, max_file_bytes=plan.fine_tuning.max_file_bytes, limits=plan.limits)
    add_fine_tuning_routes(app, teams, jobs, plan.limits)
    add_to_document(app.state.openapi, max_file_bytes=plan.fine_tuning.max_file_bytes)
    app.router.on_shutdown.append(teams.close)
    teams.start()
