"""Assembles an endpoint's gateway from the plans of its base models. Runs in the gateway."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from fastapi import FastAPI
from transformers import PreTrainedTokenizerBase

from lmray.errors import ArtifactError, RemoteError
from lmray.models.loading.tokenizer import load_tokenizer
from lmray.models.vision.processor import get_image_processor
from lmray.serve.fleet.fleet import Fleet, Replicas
from lmray.serve.fleet.request_queue import MIN_WAIT_S, QUEUED_PER_SLOT
from lmray.serve.http.admin import add_admin_routes
from lmray.serve.http.audit import add_audit
from lmray.serve.http.extension import Extension, GatewayParts
from lmray.serve.http.gateway import make_routed_app
from lmray.serve.http.quotas import RateLimiters
from lmray.serve.http.routed_model import ModelTokenizers, RoutedModel
from lmray.serve.http.routing import ModelRouter
from lmray.serve.http.settings import GatewaySettings
from lmray.serve.models.canaries import Canaries
from lmray.serve.models.catalog import AdapterCatalog
from lmray.serve.models.kept_adapters import KeptAdapters
from lmray.serve.models.questions import TrainedQuestions
from lmray.serve.models.team_models import TeamModels
from lmray.serve.models.tokenizers import AdapterTokenizers
from lmray.serve.monitoring.monitor import Monitoring
from lmray.serve.plan import ServePlan
from lmray.serve.tokenizer_files import check_out_tokenizer
from lmray.store.storage.store import Store, open_store


@dataclass(frozen=True)
class ModelReplicas:
    """One base model of an endpoint, with its replicas and those of its merged models."""

    plan: ServePlan
    replicas: Replicas
    merged: Mapping[str, Replicas]
    max_length: int
    max_concurrent: int
    """Concurrent completions per request."""
    max_wait_s: float = MIN_WAIT_S
    """The expected wait for a replica above which a request is refused."""
    max_slots: int | None = None
    """The batch slots of the most replicas that the model may have, if known."""


def build_inference_app(models: Sequence[ModelReplicas], extension: Extension) -> FastAPI:
    """The app with its API, monitoring and admin routes, in front of `models`, and with what `extension` adds. No
    replica is called."""
    plans = [model.plan for model in models]
    plan = plans[0]  # for what belongs to the whole endpoint: its name, store and keys
    store = open_store(plan.store, retry=None)
    canaries = Canaries(store, plan.endpoint)
    monitoring = Monitoring(models[0].replicas, plan, None, store)
    fine_tuned = extension.open_models(plans, store)

    fleets = [_make_fleet(model, store, canaries) for model in models]
    routed = []
    for model, fleet in zip(models, fleets, strict=True):
        load = partial(_load_tokenizers, model.plan, fleet, store=store, fine_tuned=fine_tuned, monitoring=monitoring)
        routed.append(RoutedModel(fleet, _make_settings(model, fleet.catalog), load))
    _load_all(routed)
    router = ModelRouter(routed, fine_tuned, unavailable=dict(plan.unavailable))

    rate_limiters = RateLimiters(plan.keys, store=store, endpoint=plan.endpoint)
    app = make_routed_app(router, rate_limiters, has_console=extension.has_console(plan))
    monitoring.add_to(app, router)
    admin = add_admin_routes(app, list(zip(fleets, plans, strict=True)), monitoring.drift)

    parts = GatewayParts(
        app=app,
        plans=plans,
        store=store,
        auth=app.state.auth,
        router=router,
        metrics=app.state.metrics,
        admin=admin,
        openapi=app.state.openapi,
    )
    extension.mount(parts)
    add_audit(app, store, plan.endpoint)  # last: its middleware must be the outermost
    return app


def _make_fleet(model: ModelReplicas, store: Store, canaries: Canaries) -> Fleet:
    plan = model.plan
    kept = KeptAdapters(store, plan.endpoint, plan.model_name, is_resumed=plan.is_resumed)
    catalog = AdapterCatalog(store, plan.served, plan.adapter_requirements, reserved=plan.model_name, kept=kept)
    catalog.refresh()
    return Fleet(model.replicas, catalog, canaries, merged=model.merged, min_replicas=plan.min_replicas)


def _make_settings(model: ModelReplicas, catalog: AdapterCatalog) -> GatewaySettings:
    plan = model.plan
    max_joined = None
    if model.max_slots is not None:  # as many as would run and wait if each were sent alone
        max_joined = model.max_slots * (1 + QUEUED_PER_SLOT)

    return GatewaySettings(
        plan.model_name,
        model.max_length,
        keys=plan.keys,
        limits=plan.limits,
        filters=plan.filters,
        page=plan.page,
        separate_reasoning=plan.separate_reasoning,
        sampling_defaults=plan.resolve_sampling_defaults(),
        supports_images=plan.supports_images,
        allowed_image_hosts=plan.allowed_image_hosts,
        max_concurrent_completions=model.max_concurrent,
        aliases=lambda: catalog.aliases,  # read for each request: they change as the catalog polls the store
        sends_request_id=False,  # Ray Serve sends it
        pooling=plan.pooling,
        versions=tuple(name for name in (plan.version, plan.stage) if name),
        merged_versions={name: merged.version for name, merged in plan.merged.items()},
        stream_interval_s=plan.stream_interval_s,
        sheds_load=True,
        max_wait_s=model.max_wait_s,
        max_joined=max_joined,
        generation_config=plan.generation_config,
        request_defaults=plan.request_defaults,
    )


def _load_all(models: Sequence[RoutedModel]) -> None:
    """Loads the tokenizers of `models`. Raises the first model's error only if none loads; otherwise a failed model is
    retried on its requests."""
    errors = []
    for model in models:
        try:
            model.load_or_log()
        except RemoteError as error:
            errors.append(error.__cause__ or error)  # the RemoteError is for clients, and hides the reason

    if len(errors) == len(models):
        raise errors[0]


def _load_tokenizers(
    plan: ServePlan, fleet: Fleet, *, store: Store, fine_tuned: TeamModels, monitoring: Monitoring
) -> ModelTokenizers:
    """Loads the tokenizers of a base model and its merged models. Also starts the drift detection of `fleet`, which
    needs the tokenizer."""
    tokenizer = _load_base_tokenizer(plan)
    if plan.pooling is not None:
        return ModelTokenizers(tokenizer, {})

    merged = {name: _load_tokenizer(merged_plan) for name, merged_plan in plan.merged.items()}
    observer = monitoring.watch(fleet.replicas, plan, tokenizer)
    if observer is not None:
        fleet.observe = observer

    by_adapter = AdapterTokenizers(tokenizer, merged, fleet.catalog, store, fine_tuned=fine_tuned)
    needs_system_role = bool(plan.request_defaults.system_message)
    tokenizers = ModelTokenizers(tokenizer, by_adapter, TrainedQuestions(store), needs_system_role=needs_system_role)

    # Replicas preload the named adapters, which must answer even if the store is down at their first request.
    for name in plan.adapters:
        entry = fleet.catalog.get_entry(name)
        if entry is not None and entry.current is not None:
            with suppress(RemoteError):  # it is logged, and each request tries again
                tokenizers.open_version(name, entry.current.ref)
    return tokenizers


def _load_tokenizer(plan: ServePlan) -> PreTrainedTokenizerBase:
    return load_tokenizer(check_out_tokenizer(plan), chat=plan.pooling is None, class_name=plan.tokenizer_class)


def _load_base_tokenizer(plan: ServePlan) -> PreTrainedTokenizerBase:
    tokenizer = _load_tokenizer(plan)
    if not plan.supports_images:
        return tokenizer

    processor = get_image_processor(tokenizer)
    if processor is not None:
        with suppress(ArtifactError):  # reported to requests with images
            _ = processor.placeholder  # loads it before the first request
    return tokenizer
