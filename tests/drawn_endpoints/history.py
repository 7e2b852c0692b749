"""Walks a drawn endpoint through a canary, a promotion and a rollback."""

from __future__ import annotations

import asyncio
import os
import traceback
from collections.abc import Callable
from contextlib import chdir
from functools import partial
from pathlib import Path
from unittest import mock

from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from tests.drawn.running import make_variables
from tests.drawn_endpoints.apps import Apps
from tests.drawn_endpoints.base_models import write_base_model
from tests.drawn_endpoints.checks import Outcome, Served
from tests.drawn_endpoints.draw import Draw
from tests.drawn_endpoints.endpoint import NEIGHBORS, Endpoint
from tests.drawn_endpoints.tickets import TASKS, Task
from tests.drawn_endpoints.versions import (
    ARTIFACT,
    Version,
    open_base_model,
    register_neighbor,
    train_embedder,
    train_version,
)
from tests.vllm.program import VARIABLES as VLLM_VARIABLES

STAGING = f"{ARTIFACT}@staging"
CATALOG_POLL_S = 0.05
"""It is so short that the gateway notices a promotion while the requests around it still run."""
TIMEOUT_S = 500


def walk(draw: Draw, folder: Path) -> Outcome:
    """Trains and serves `draw` in the empty `folder`. An exception counts as a failed check."""
    outcome = Outcome()
    variables = make_variables(folder)
    if draw["engine"] == "vllm":
        variables |= VLLM_VARIABLES

    with (
        chdir(folder),
        mock.patch.dict(os.environ, variables),
        mock.patch("lmray.serve.models.catalog.POLL_INTERVAL_S", CATALOG_POLL_S),
    ):
        try:
            history = _History(draw, write_base_model(draw, folder / "base"), outcome)
            asyncio.run(asyncio.wait_for(history.run(), TIMEOUT_S))
        except Exception as error:
            traceback.print_exc()
            outcome.check("no_exception", error, None, error)
    return outcome


def _train(draw: Draw, base: Path, run: str, task: Task, form: str) -> Version:
    if draw["embedder"] not in (run, "both"):
        return train_version(draw, base, run, task, form)
    return train_embedder(draw, run, TASKS["decision"] if task.instructions is None else task)


class _History:
    def __init__(self, draw: Draw, base: Path, outcome: Outcome):
        self._draw = draw
        self._outcome = outcome
        self._registry = Artifacts(open_store())

        task = TASKS[draw["task"]]
        next_task = task if draw["next_task"] == "same" else TASKS[draw["next_task"]]
        self._first = _train(draw, base, "first", task, draw["form"])
        self._second = _train(draw, base, "second", next_task, draw["next_form"])
        self._registry.promote(self._first.ref, "production")

        versions = {ARTIFACT: self._first}
        if draw["neighbors"] == "yes":
            versions[base.name] = open_base_model(draw, base, self._first)
            for name in NEIGHBORS:
                versions[name] = register_neighbor(draw, base, name, self._first)

        outcome.phase = "start"
        self._endpoint = Endpoint(draw)
        self._apps = Apps(draw, self._endpoint, (self._first, self._second), outcome)
        for name, version in versions.items():
            self._apps.served[name] = Served((version,))

    async def run(self) -> None:
        await self._endpoint.start()
        try:
            await self._apps.repeat_report(ARTIFACT)
            await self._apps.send_mixed_traffic()

            if self._draw["canary"] != "none":
                self._outcome.phase = "canary"
                await self._try_canary()
            if self._draw["canary"] == "withdrawn":
                await self._empty_staging()

            self._outcome.phase = "promotion"
            await self._move_production(self._second, partial(self._registry.promote, self._second.ref, "production"))
            if self._draw["canary"] == "promoted":
                await self._empty_staging()

            self._outcome.phase = "rollback"
            await self._move_production(self._first, partial(self._registry.rollback, ARTIFACT, "production"))
            await self._apps.send_mixed_traffic()
            self._outcome.seen["evictions"] += self._endpoint.count_evictions()
        finally:
            await self._endpoint.close()

    async def _try_canary(self) -> None:
        self._registry.promote(self._second.ref, "staging")
        await self._apps.wait_for_stage("staging", self._second)
        self._apps.served[ARTIFACT] = Served((self._first,), canary=self._second)
        self._apps.served[STAGING] = Served((self._second,))

        await self._apps.repeat_report(STAGING)
        await self._apps.cross_split()
        await self._apps.send_mixed_traffic()
        del self._apps.served[STAGING]

    async def _empty_staging(self) -> None:
        self._registry.withdraw(ARTIFACT, "staging")
        await self._apps.wait_for_stage("staging", None)

    async def _move_production(self, version: Version, move: Callable[[], object]) -> None:
        """Calls `move` under traffic, which either version may answer, each in its own way."""
        self._apps.served[ARTIFACT] = Served((self._first, self._second))
        await asyncio.gather(self._apps.send_mixed_traffic(), asyncio.to_thread(move))

        await self._endpoint.follow(version.ref)
        await self._apps.wait_for_stage("production", version)
        self._apps.served[ARTIFACT] = Served((version,))
        await self._apps.repeat_report(ARTIFACT)
