"""The number of async generators that a streamed token passes, from the engine to the HTTP response."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

import lmray
from tests.unit.serve.asgi import post
from tests.unit.serve.monitoring.test_monitor import Endpoint
from tests.unit.serve.replica.test_live import Place

MAX_GENERATORS = 8
RAY_ONLY = ("RoutedReplicas.stream", "EngineReplica.stream")
"""The two ends of the Ray Serve call, between `Fleet.stream` and the replica's engine."""


@pytest.mark.parametrize("n", [1, 2])
def test_a_token_passes_at_most_eight_generators_with_monitoring_on(tmp_path, tiny_model, tokenizer, n):
    place, generators, suspended = Place(tmp_path, tiny_model), [], set()

    async def send(message) -> None:
        if message.get("body") and not suspended:
            codes = [generator.ag_code for generator in generators if generator.ag_frame is not None]
            suspended.update(code for code in codes if Path(code.co_filename).is_relative_to(lmray.__path__[0]))

    async def main() -> None:
        live = place.start("*")
        await live.start()
        endpoint = Endpoint(place, live, tokenizer, sample_fraction=1.0, perplexity=False)
        sys.set_asyncgen_hooks(firstiter=generators.append)  # the event loop restores its own when it stops
        body = {"model": "tiny", "prompt": "hi", "max_tokens": 8, "n": n, "stream": True}
        await post(endpoint.app, "/v1/completions", body, send=send)
        await live.engine.close()

    asyncio.run(main())
    names = sorted(code.co_qualname for code in suspended)
    assert "Fleet.stream" in names and any(name.endswith(".submit") for name in names), names
    assert len(names) + len(RAY_ONLY) <= MAX_GENERATORS, names
