"""Assembles an endpoint's gateway from its plan. Runs in the gateway."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

from fastapi import FastAPI

from lmray.errors import ArtifactError
from lmray.models.loading.tokenizer import load_tokenizer
from lmray.models.vision.processor import get_image_processor
from lmray.serve.fleet.fleet import Fleet, Replicas
from lmray.serve.http.admin import add_admin
from lmray.serve.http.gateway import GatewaySettings, make_app
from lmray.serve.models.canaries import Canaries
from lmray.serve.models.catalog import AdapterCatalog
from lmray.serve.models.tokenizers import AdapterTokenizers
from lmray.serve.monitoring.monitor import Monitoring
from lmray.serve.plan import ServePlan, check_out
from lmray.storage.store import open_store


def build_gateway_app(
    plan: ServePlan, replicas: Replicas, merged: Mapping[str, Replicas], *, max_length: int, max_concurrent: int
) -> FastAPI:
    """The app with its API, monitoring and admin routes, in front of the base model's `replicas` and those of the
    `merged` models. `max_concurrent`: concurrent completions per request."""
    store = open_store(plan.store, retry=None)
    catalog = AdapterCatalog(store, plan.served, plan.adapter_requirements, reserved=plan.model_name)
    catalog.refresh()
    tokenizer = load_tokenizer(check_out(plan), class_name=plan.tokenizer_class)
    if plan.supports_images and (processor := get_image_processor(tokenizer)) is not None:
        with suppress(ArtifactError):  # reported to requests with images
            _ = processor.placeholder  # loads it, and torch, before the first request
    merged_tokenizers = {name: load_tokenizer(check_out(merged_plan)) for name, merged_plan in plan.merged.items()}
    settings = GatewaySettings(
        plan.model_name,
        max_length,
        keys=plan.keys,
        limits=plan.limits,
        filters=plan.filters,
        page=plan.page,
        separate_reasoning=plan.separate_reasoning,
        supports_images=plan.supports_images,
        allowed_image_hosts=plan.allowed_image_hosts,
        max_concurrent_completions=max_concurrent,
        tokenizers=AdapterTokenizers(tokenizer, merged_tokenizers, catalog, store),
        aliases=lambda: catalog.aliases,
        sends_request_id=False,  # Ray Serve sends it
    )
    canaries = Canaries(store, plan.endpoint)
    monitoring = Monitoring(replicas, plan, tokenizer, store)
    fleet = Fleet(
        replicas, catalog, canaries, merged=merged, min_replicas=plan.min_replicas, observe=monitoring.observe
    )
    app = make_app(fleet, tokenizer, settings)
    monitoring.add_to(app, fleet)
    add_admin(app, fleet, plan, monitoring.drift)
    return app
