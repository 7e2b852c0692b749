"""The endpoint that `lmray new serve` writes, as a gateway and one replica in this process."""

from __future__ import annotations

import inspect
import json
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from pathlib import Path
from typing import Any

import lmray
from lmray.inference.engines.base import Request, TokenEvent
from lmray.job import ServeJob
from lmray.new.serve import scaffold_serve_job
from lmray.serve.prepare import plan_promotion
from lmray.serve.replica.coalesce import coalesce_events
from lmray.serve.replica.live import LiveEngine
from lmray.serve.replica.start import start_engine
from tests.drawn_endpoints.draw import Draw
from tests.drawn_endpoints.options import DEFAULTS, ENGINES, GATEWAYS
from tests.drawn_endpoints.tickets import Json
from tests.drawn_endpoints.versions import ARTIFACT
from tests.support.serving import build_gateway_app, prepare_endpoint
from tests.vllm.program import find_vllm

NEIGHBORS = ("neighbor-a", "neighbor-b", "neighbor-c")


class Endpoint:
    """It takes the place of Ray's handle to the replica, and of the driver that follows promotions."""

    def __init__(self, draw: Draw):
        self.on_token: Callable[[Request], None] = lambda request: None
        self._job = _load_job(draw)
        self._plan = prepare_endpoint(self._job, is_running=True)

    async def start(self) -> None:
        engine = start_engine(self._plan, self._job.engine, dtype="float32", num_cpus=1, num_gpus=0)
        self._replica = LiveEngine(engine, self._plan)
        await self._replica.start()
        self.app = build_gateway_app(self._plan, self, {}, max_length=self._plan.max_length, max_concurrent=4)

    async def close(self) -> None:
        await self._replica.engine.close()

    async def follow(self, ref: str) -> None:
        """Starts anew if the promoted version `ref` needs other weights or chat settings than the replica has."""
        before = self._plan
        plans = plan_promotion(self._job, {"": before}, before.model_name, f"artifact:{ref}")
        self._plan = plans[""]
        if self._plan.source != before.source or self._plan.chat != before.chat:
            await self.close()
            await self.start()

    def count_held(self) -> dict[str, int]:
        """What requests occupy in the replica. It is empty for an idle replica."""
        stats = self._replica.stats()
        counts = {
            "running": stats["running"],
            "waiting": stats["waiting"],
            "decoding": self._replica.demand.report()["decoding"],
            "blocks": stats.get("num_blocks", 0) - stats.get("free_blocks", 0),
            "leases": sum(adapter["leases"] for adapter in stats["cache"]["held"]),
        }
        return {name: count for name, count in counts.items() if count}

    def count_evictions(self) -> int:
        return self._replica.stats()["cache"]["evictions"]

    async def stream(self, request: Request) -> AsyncIterator[TokenEvent]:
        """The gateway calls this. Tokens are joined into messages, as a replica on Ray does."""
        events = self._watch(request)
        messages = coalesce_events(events, request.stream_interval_s, first_hold_s=request.first_token_hold_s)
        async with aclosing(messages):
            async for message in messages:
                for event in message:
                    yield event

    async def call_all(self, method: str, *arguments: Any) -> list[Any]:
        """The gateway calls this to reach every replica."""
        result = getattr(self._replica, method)(*arguments)
        if inspect.isawaitable(result):
            result = await result
        return [result]

    async def _watch(self, request: Request) -> AsyncIterator[TokenEvent]:
        async with aclosing(self._replica.stream(request)) as events:
            async for event in events:
                self.on_token(request)
                yield event


def _load_job(draw: Draw) -> ServeJob:
    # With GPUs, the job leaves out llama.cpp, which would quantize the model wherever it is installed.
    scaffold = scaffold_serve_job([ARTIFACT], name="drawn", address=("127.0.0.1", 8000, "/"))
    path = Path("endpoint.yaml")
    path.write_text(scaffold.text, encoding="utf-8")

    overrides = ["resources.gpus_per_worker=0"]
    overrides += ENGINES[draw["engine"]]
    overrides += GATEWAYS[draw["gateway"]]
    overrides += DEFAULTS[draw["defaults"]]
    if draw["engine"] == "vllm":
        overrides.append(f"engine.python={find_vllm()}")

    adapters: list[Json] = [{"artifact": ARTIFACT, "stage": "production"}]
    if draw["canary"] != "none":
        # The canary never gets enough requests for a verdict, so only the draw moves the stages.
        adapters[0]["canary"] = {"share": 0.5, "sticky": "request", "min_requests": 10_000}
    if draw["neighbors"] == "yes":
        # The replica cannot hold them all beside the artifact, so it evicts adapters.
        adapters.append({"artifact": "neighbor-*", "stage": "production"})
        overrides.append(f"engine.max_adapters={len(NEIGHBORS)}")
    overrides.append(f"adapters={json.dumps(adapters)}")
    return lmray.load(path, *overrides, *draw.overrides)
