"""The plan and the gateway of an endpoint with one base model."""

from __future__ import annotations

from collections.abc import Mapping

from fastapi import FastAPI

from lmray.job import ServeJob
from lmray.serve.fleet.fleet import Replicas
from lmray.serve.http.build import ModelReplicas
from lmray.serve.plan import ServePlan
from lmray.serve.prepare import prepare_models
from lmray.teams.app import build_endpoint_app


def prepare_endpoint(job: ServeJob, *, is_running: bool = False) -> ServePlan:
    [plan] = prepare_models(job, is_running=is_running).values()
    return plan


def build_gateway_app(
    plan: ServePlan, replicas: Replicas, merged: Mapping[str, Replicas], *, max_length: int, max_concurrent: int
) -> FastAPI:
    return build_endpoint_app([ModelReplicas(plan, replicas, merged, max_length, max_concurrent)])
