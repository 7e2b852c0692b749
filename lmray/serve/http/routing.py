"""Routing by model name: from a request's `model` and key to a base model and an adapter.

A name is a base model's, `BASE:ADAPTER`, a team's `ft:...`, or an adapter's alone. Only the last can fit several base
models. It goes to the one that lists it by name, else to the first whose pattern selects it and that can serve its
current version. No replica is called, so the state of one base model never delays a request to another.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from lmray.errors import LmrayError, did_you_mean
from lmray.serve.http.routed_model import RoutedModel
from lmray.serve.keys import ApiKey, get_team
from lmray.serve.models.team_models import PREFIX, TeamModel, TeamModels
from lmray.serve.protocol.failures import HttpError, error_body

MAX_LISTED_MODELS = 20
"""Model names listed in an error message."""


@dataclass(frozen=True)
class Route:
    """Where the requests for one model name go."""

    model: RoutedModel
    adapter: str | None = None
    """An adapter's name, or `NAME@VERSION` of a team's fine-tuned model. None: the base model."""
    stage: str = ""
    """From `NAME@STAGE`."""
    team: str = ""
    """The owner of a fine-tuned model."""
    created: int = 0
    """The registration time of a fine-tuned model."""

    @property
    def label(self) -> str:
        """The name in metrics and logs: the same for all versions."""
        name = self.adapter or self.model.name
        return name.partition("@")[0] if self.team else name

    def is_allowed(self, key: ApiKey | None) -> bool:
        """A fine-tuned model is for its team's keys that may use its base model."""
        if self.team and self.team != get_team(key):
            return False
        return key is None or key.can_access(self.model.name if self.team else self.label)


class ModelRouter:
    """The base models of an endpoint, in the job's order."""

    def __init__(self, models: Sequence[RoutedModel], fine_tuned: TeamModels | None = None):
        self.models = tuple(models)
        self._fine_tuned = fine_tuned
        self._by_name = {model.name: model for model in models}

    async def resolve(self, name: str, key: ApiKey | None) -> Route:
        """Raises HttpError (403, 404) for a name that `key` may not use, and as `TeamModels.find_model`."""
        route = await self._find(name, get_team(key))
        if route is not None and route.is_allowed(key):
            return route
        is_fine_tuned = name.startswith(PREFIX)
        names = await self.list_models(key, with_fine_tuned=is_fine_tuned)
        if key is not None and key.models and not is_fine_tuned:  # it must not learn whether the model exists
            message = f"this key may not use `{name}`; allowed: {_format_names(names) or 'no served model'}"
            raise HttpError(403, error_body(message, code="model_not_allowed", param="model"))
        hint = did_you_mean(name, names)
        if (plain := names.get(name.rpartition("@")[0])) is not None and plain.model.settings.versions:
            hint = f"the version that is served is `{plain.model.name}@{plain.model.settings.versions[0]}`"
        message = f"unknown model `{name}`; available: {_format_names(names)}" + (f"; {hint}" if hint else "")
        raise HttpError(404, error_body(message, code="model_not_found", param="model"))

    async def list_models(self, key: ApiKey | None, *, with_fine_tuned: bool = True) -> dict[str, Route]:
        """Every name that `key` may request, by base model, and then its team's fine-tuned models."""
        served = await _read_adapters(self.models)
        routes: dict[str, Route] = {}
        for model, adapters in served.items():
            routes[model.name] = Route(model)
            for adapter in adapters:
                route = Route(model, adapter)
                if adapter not in self._by_name and _choose_route(adapter, served) == route:
                    routes[adapter] = route
                routes[f"{model.name}:{adapter}"] = route
        if with_fine_tuned and self._fine_tuned is not None:
            owned = await self._fine_tuned.list_models(get_team(key))
            for name, tuned in owned.items():
                routes[name] = self._route_fine_tuned(tuned)
        return {name: route for name, route in routes.items() if route.is_allowed(key)}

    async def find_adapter(self, name: str) -> Route | None:
        """The route of an adapter's `NAME` or `NAME@STAGE`."""
        plain = name.partition("@")[0]
        candidates = [model for model in self.models if model.catalog is None or model.catalog.match(plain)]
        return _choose_route(name, await _read_adapters(candidates))

    def expire_fine_tuned(self) -> None:
        """Makes this gateway follow a promotion or rollback of a fine-tuned model without waiting for a poll."""
        if self._fine_tuned is not None:
            self._fine_tuned.expire()

    async def ready(self) -> None:
        """Returns as soon as one base model is ready. Raises the first model's LmrayError if none is."""
        checks = [asyncio.ensure_future(_get_error(model)) for model in self.models]
        try:
            for check in asyncio.as_completed(checks):
                if await check is None:
                    return
        finally:
            for check in checks:
                check.cancel()
        if (error := checks[0].result()) is not None:
            raise error

    async def stats(self) -> list[dict[str, Any]]:
        """The stats of all replicas, each with its base `model`. Raises LmrayError if no base model responds."""
        outcomes = await asyncio.gather(*(model.backend.stats() for model in self.models), return_exceptions=True)
        stats = []
        errors = []
        for model, outcome in zip(self.models, outcomes, strict=True):
            if not isinstance(outcome, BaseException):
                stats += [{**replica, "model": model.name} for replica in outcome]
                continue
            errors.append(outcome)
            if not isinstance(outcome, LmrayError) or len(errors) == len(self.models):
                raise outcome
        return stats

    async def _find(self, name: str, team: str) -> Route | None:
        if name in self._by_name:
            return Route(self._by_name[name])
        plain, _, version = name.rpartition("@")
        if plain in self._by_name and version in self._by_name[plain].settings.versions:
            return Route(self._by_name[plain])
        if self._fine_tuned is not None and self._fine_tuned.is_model_name(name):
            tuned = await self._fine_tuned.find_model(name, team)
            return None if tuned is None else self._route_fine_tuned(tuned)
        base, _, adapter = name.rpartition(":")
        if base in self._by_name:
            return _choose_route(adapter, await _read_adapters([self._by_name[base]]))
        return await self.find_adapter(name)

    def _route_fine_tuned(self, tuned: TeamModel) -> Route:
        artifact = tuned.artifact
        return Route(self._by_name[tuned.base], artifact.ref, team=tuned.team, created=int(artifact.created))


async def _read_adapters(models: Sequence[RoutedModel]) -> dict[RoutedModel, Collection[str]]:
    """The adapters of each model. Also refreshes their aliases."""
    if len(models) == 1:  # the usual case needs no task
        return {models[0]: dict.fromkeys(await models[0].backend.adapters())}
    names = await asyncio.gather(*(model.backend.adapters() for model in models))
    return dict(zip(models, map(dict.fromkeys, names), strict=True))


def _choose_route(name: str, served: dict[RoutedModel, Collection[str]]) -> Route | None:
    routes = [Route(model, *model.settings.aliases().get(name, (name, ""))) for model in served]
    return min((route for route in routes if route.adapter in served[route.model]), key=_rank, default=None)


def _rank(route: Route) -> tuple[bool, bool]:
    """The sort key of the base models that serve one adapter."""
    if (catalog := route.model.catalog) is None:
        return False, False
    served = catalog.match(route.label)
    entry = catalog.get_entry(route.label)
    return served is None or served.is_pattern, entry is not None and entry.is_superseded


async def _get_error(model: RoutedModel) -> LmrayError | None:
    try:
        await model.ready()
    except LmrayError as error:
        return error
    return None


def _format_names(names: Iterable[str]) -> str:
    first = list(names)[:MAX_LISTED_MODELS]
    more = len(list(names)) - MAX_LISTED_MODELS
    return ", ".join(first) + (f" and {more} more" if more > 0 else "")
