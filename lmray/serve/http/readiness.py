"""Which of an endpoint's models would answer a request.

Load balancers take an endpoint that is not ready out of service. So one model that answers is enough, and one that
hangs does not make their probes time out.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from lmray.errors import LmrayError
from lmray.serve.http.routed_model import RoutedModel

GRACE_S = 0.2
"""How long the other models are waited for once one is ready. After that, their previous checks count."""
_Group = tuple[RoutedModel, str | None]
"""A base model, and one of its merged models or None."""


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
