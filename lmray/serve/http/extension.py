"""The one interface through which a service above the inference endpoint joins a gateway.

`lmray.serve.http.build` calls an `Extension` while it assembles the app. The endpoint imports no implementation.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from fastapi import FastAPI

from lmray.serve.http.admin import EndpointAdmin
from lmray.serve.http.auth import Authenticator
from lmray.serve.http.routing import ModelRouter
from lmray.serve.models.team_models import TeamModels
from lmray.serve.monitoring.metrics import GatewayMetrics
from lmray.serve.plan import ServePlan
from lmray.store.storage.store import Store


@dataclass(frozen=True)
class GatewayParts:
    """What an extension may use of a gateway."""

    app: FastAPI
    plans: Sequence[ServePlan]
    """One for each base model. What concerns the whole endpoint is equal in all."""
    store: Store
    auth: Authenticator
    router: ModelRouter
    metrics: GatewayMetrics
    admin: EndpointAdmin
    openapi: dict[str, Any]
    """The document at `/openapi.json`, to which an extension adds its public routes."""


class Extension(Protocol):
    """Adds models and routes to a gateway. The methods are called once each, in this order."""

    def open_models(self, plans: Sequence[ServePlan], store: Store) -> TeamModels:
        """The models that the gateway serves beside those of its job."""
        ...

    def has_console(self, plan: ServePlan) -> bool:
        """Whether `mount` will add `/console/`, to which the chat page then links."""
        ...

    def mount(self, gateway: GatewayParts) -> None:
        """Adds routes and middleware. The endpoint's own routes come first, and its audit log wraps them all."""
        ...
