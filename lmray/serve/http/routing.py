"""Routing by model name: from a request's `model` and key to a base model and an adapter.

A name is a base model's, `BASE:ADAPTER`, a team's `ft:...`, or an adapter's alone. Only the last can fit several base
models. It goes to the one that lists it by name, else to the first whose pattern selects it and that can serve its
current version. No replica is called, so the state of one base model never delays a request to another.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any

from lmray.errors import LmrayError, RemoteError, did_you_mean
from lmray.inference.protocol.failures import HttpError, error_body
from lmray.serve.fleet.fleet import Fleet
from lmray.serve.fleet.retry import RequestGroup, choose_version
from lmray.serve.http.routed_model import RoutedModel
from lmray.serve.keys import ApiKey, get_team
from lmray.serve.models.team_models import PREFIX, TeamModel, TeamModels

MAX_LISTED_MODELS = 20
"""Model names listed in an error message."""

GRACE_S = 0.2
"""How long the other models are waited for once one is ready. After that, their previous checks count."""
_Group = tuple[RoutedModel, str | None]
"""A base model, and one of its merged models or None."""


@dataclass(frozen=True)
class Route:
    """Where the requests for one model name go."""

    model: RoutedModel
    adapter: str | None = None
    """An adapter's name, or `NAME@VERSION` of a team's fine-tuned model. None: the base model."""
    stage: str = ""
    """The stage that the request names as `NAME@STAGE`; empty if it names none."""
    team: str = ""
    """The owner of a fine-tuned model."""
    created: int = 0
    """The registration time of a fine-tuned model."""

    @property
    def label(self) -> str:
        """The name in metrics and logs: the same for all versions."""
        if self.team:
            return self.name.partition("@")[0]
        return self.name

    @property
    def version(self) -> str | None:
        """The 12 digits of the version that is served now, canaries aside; None if the backend does not say."""
        settings = self.model.settings
        if self.adapter is None:
            return next(iter(settings.versions), None)
        if self.adapter in settings.merged_versions:
            return settings.merged_versions[self.adapter]
        if self.team:
            return self.adapter.partition("@")[2]

        entry = self.model.catalog and self.model.catalog.get_entry(self.adapter)
        if entry is None or entry.current is None:
            return None
        return entry.current.ref.partition("@")[2]

    @property
    def name(self) -> str:
        return self.adapter or self.model.name

    @property
    def adapter_ref(self) -> str | None:
        """The `NAME@VERSION` of the adapter that answers, canaries' shares aside. None for a base or merged model."""
        if self.team:
            return self.adapter
        catalog = self.model.catalog
        entry = catalog.get_entry(self.adapter) if catalog and self.adapter else None
        if entry is None or entry.current is None:
            return None
        if entry.canary and entry.settings and entry.settings.stage == self.stage:
            return entry.canary.ref
        return entry.current.ref

    def choose_canary(self, response_id: str, group: RequestGroup) -> str | None:
        """The `NAME@VERSION` of the canary, if the traffic split gives it the request with this response."""
        fleet = self.model.backend
        if not isinstance(fleet, Fleet) or self.adapter is None or group.stage:
            return None
        entry = fleet.catalog.get_entry(self.adapter)
        if entry is None or entry.current is None or entry.canary is None:
            return None
        chosen, _ = choose_version(self.adapter, entry, response_id, group, fleet.canaries)
        return None if chosen.ref == entry.current.ref else chosen.ref

    def is_allowed(self, key: ApiKey | None) -> bool:
        """Whether `key` may use this route. A fine-tuned model is for its team's keys that may use its base model."""
        if self.team and self.team != get_team(key):
            return False
        if key is None:  # the endpoint has no keys
            return True
        name = self.model.name if self.team else self.label
        return key.can_access(name)


class ModelRouter:
    """Resolves model names among the base models of an endpoint, which are in the job's order."""

    def __init__(
        self, models: Sequence[RoutedModel], fine_tuned: TeamModels | None = None, *, unavailable: Collection[str] = ()
    ):
        """`unavailable`: the names of the models that the endpoint started without."""
        self.models = tuple(models)
        self._fine_tuned = fine_tuned
        self._unavailable = unavailable
        self._readiness = Readiness(models)
        self._by_name = {model.name: model for model in models}

    async def resolve(self, name: str, key: ApiKey | None) -> Route:
        """Finds the route of the model `name`. Raises HttpError (403, 404) for a name that is unknown or that `key` may
        not use, RemoteError for a model that is `unavailable`, and the errors of `TeamModels.find_model`."""
        route = await self._find(name, get_team(key))
        if route is not None and route.is_allowed(key):
            return route

        plain = name.rpartition(":")[2].partition("@")[0]
        if plain in self._unavailable and (key is None or key.can_access(plain)):
            raise RemoteError(plain, "the model could not be started; `lmray endpoints status` says why")

        is_fine_tuned = name.startswith(PREFIX)
        names = await self.list_models(key, with_fine_tuned=is_fine_tuned)
        if key is not None and key.models and not is_fine_tuned:  # it must not learn whether the model exists
            message = f"this key may not use `{name}`; allowed: {_format_names(names) or 'no served model'}"
            raise HttpError(403, error_body(message, code="model_not_allowed", param="model"))

        hint = did_you_mean(name, names)
        unversioned = names.get(name.rpartition("@")[0])
        if unversioned is not None and unversioned.adapter is None and unversioned.version is not None:
            model = unversioned.model
            hint = f"the version that is served is `{model.name}@{unversioned.version}`"

        message = f"unknown model `{name}`; available: {_format_names(names)}"
        if hint:
            message += f"; {hint}"
        raise HttpError(404, error_body(message, code="model_not_found", param="model"))

    async def list_models(self, key: ApiKey | None, *, with_fine_tuned: bool = True) -> dict[str, Route]:
        """Every name that `key` may request, by base model, and then its team's fine-tuned models."""
        served = await _read_adapters(self.models)
        routes: dict[str, Route] = {}
        for model, adapters in served.items():
            routes[model.name] = Route(model)
            for adapter in adapters:
                route = Route(model, adapter)
                # The adapter's name alone is listed only for the base model that a request for it would reach.
                if adapter not in self._by_name and _choose_route(adapter, served) == route:
                    routes[adapter] = route
                routes[f"{model.name}:{adapter}"] = route

        if with_fine_tuned and self._fine_tuned is not None:
            owned = await self._fine_tuned.list_models(get_team(key))
            for name, tuned in owned.items():
                routes[name] = self._route_fine_tuned(tuned)

        return {name: route for name, route in routes.items() if route.is_allowed(key)}

    async def find_adapter(self, name: str) -> Route | None:
        """The route of an adapter's `NAME` or `NAME@STAGE`, or None if no base model serves it."""
        plain = name.partition("@")[0]
        candidates = [model for model in self.models if model.catalog is None or model.catalog.match(plain)]
        return _choose_route(name, await _read_adapters(candidates))

    def expire_fine_tuned(self) -> None:
        """Makes this gateway follow a promotion or rollback of a fine-tuned model without waiting for a poll."""
        if self._fine_tuned is not None:
            self._fine_tuned.expire()

    async def ready(self) -> None:
        """Returns if a base model or a merged model is ready. Raises the first model's LmrayError if none is."""
        await self._readiness.check()

    async def read_readiness(self) -> dict[str, bool]:
        """Each name that the job serves or should serve -> whether a request would be answered. Raises as `ready`."""
        await self.ready()
        routes = await self.list_models(None, with_fine_tuned=False)
        missing = {model: model.catalog.missing for model in self.models if model.catalog is not None}

        readiness = {}
        for name, route in routes.items():
            is_missing = route.adapter in missing.get(route.model, ())
            readiness[name] = not is_missing and self._readiness.is_ready(route.model, route.adapter)
        for names in (self._unavailable, *missing.values()):
            for name in names:
                readiness.setdefault(name, False)
        return readiness

    async def stats(self) -> list[dict[str, Any]]:
        """The stats of all replicas, each with its base `model`. Raises LmrayError if no base model responds."""
        outcomes = await asyncio.gather(*(model.backend.stats() for model in self.models), return_exceptions=True)

        stats = []
        errors = []
        for model, outcome in zip(self.models, outcomes, strict=True):
            if not isinstance(outcome, BaseException):
                stats += [{**replica, "model": model.name} for replica in outcome]
                continue

            # A base model that does not respond must not hide the stats of the others.
            errors.append(outcome)
            if not isinstance(outcome, LmrayError) or len(errors) == len(self.models):
                raise outcome
        return stats

    async def _find(self, name: str, team: str) -> Route | None:
        """The route of `name` in any of its forms, or None. Does not check whether the request's key may use it."""
        if name in self._by_name:
            return Route(self._by_name[name])

        # `BASE@VERSION` or `BASE@STAGE`.
        base, _, version = name.rpartition("@")
        if base in self._by_name and version in self._by_name[base].settings.versions:
            return Route(self._by_name[base])

        # Before `BASE:ADAPTER`, because the name of a fine-tuned model has colons too.
        if self._fine_tuned is not None and self._fine_tuned.is_model_name(name):
            tuned = await self._fine_tuned.find_model(name, team)
            if tuned is None:
                return None
            return self._route_fine_tuned(tuned)

        base, _, adapter = name.rpartition(":")
        if base in self._by_name:
            served = await _read_adapters([self._by_name[base]])
            return _choose_route(adapter, served)

        return await self.find_adapter(name)

    def _route_fine_tuned(self, tuned: TeamModel) -> Route:
        artifact = tuned.artifact
        return Route(self._by_name[tuned.base], artifact.ref, team=tuned.team, created=int(artifact.created))


async def _read_adapters(models: Sequence[RoutedModel]) -> dict[RoutedModel, Collection[str]]:
    """The names of the adapters that each model serves. Also refreshes their aliases."""
    # The names are the keys of a dict, which keeps their order and finds one without a scan.
    if len(models) == 1:  # the usual case needs no task
        return {models[0]: dict.fromkeys(await models[0].backend.adapters())}

    names_by_model = await asyncio.gather(*(model.backend.adapters() for model in models))
    return {model: dict.fromkeys(names) for model, names in zip(models, names_by_model, strict=True)}


def _choose_route(name: str, served: dict[RoutedModel, Collection[str]]) -> Route | None:
    """The route of the adapter or alias `name` to the preferred base model that serves it, or None if none does."""
    routes = []
    for model, adapters in served.items():
        adapter, stage = model.settings.aliases().get(name, (name, ""))
        if adapter in adapters:
            routes.append(Route(model, adapter, stage))
    # Among equals `min` takes the first, so the job's order breaks ties.
    return min(routes, key=_rank_route, default=None)


def _rank_route(route: Route) -> tuple[bool, bool]:
    """The sort key of the base models that serve one adapter. Those that list it by name come first, and then those
    that can serve its current version."""
    catalog = route.model.catalog
    if catalog is None:
        return False, False

    served = catalog.match(route.label)
    entry = catalog.get_entry(route.label)
    is_unlisted = served is None or served.is_pattern
    is_superseded = entry is not None and entry.is_superseded
    return is_unlisted, is_superseded


def _format_names(names: Collection[str]) -> str:
    """Lists the first of `names` for an error message, and counts the rest."""
    text = ", ".join(list(names)[:MAX_LISTED_MODELS])
    num_omitted = len(names) - MAX_LISTED_MODELS
    if num_omitted > 0:
        text += f" and {num_omitted} more"
    return text


# Which of an endpoint's models would answer a request.
#
# Load balancers take an endpoint that is not ready out of service. So one model that answers is enough, and one that
# hangs does not make their probes time out.


class Readiness:
    """Checks the base models and merged models of one gateway, each on its own."""

    def __init__(self, models: Sequence[RoutedModel]):
        self._groups = [(model, merged) for model in models for merged in (None, *model.settings.merged_versions)]
        self._checks: dict[_Group, asyncio.Task[bool]] = {}
        self._errors: dict[_Group, LmrayError] = {}

    async def check(self) -> None:
        """Raises the first model's LmrayError if none is ready."""
        for group in self._groups:
            if group not in self._checks or self._checks[group].done():
                self._checks[group] = asyncio.create_task(self._check_group(group))

        pending = set(self._checks.values())
        while pending:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            if any(check.result() for check in done):
                if pending:
                    await asyncio.wait(pending, timeout=GRACE_S)
                return
        if len(self._errors) == len(self._groups):  # or a later check has found one ready
            raise self._errors[self._groups[0]]

    def is_ready(self, model: RoutedModel, adapter: str | None) -> bool:
        """Whether the replicas that serve `adapter`, or the base model, passed their last check."""
        merged = adapter if adapter in model.settings.merged_versions else None
        return (model, merged) not in self._errors

    async def _check_group(self, group: _Group) -> bool:
        model, merged = group
        try:
            await model.check_ready(merged)
        except LmrayError as error:
            self._errors[group] = error
            return False
        self._errors.pop(group, None)
        return True
