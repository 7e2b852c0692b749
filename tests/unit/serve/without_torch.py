"""What `test_without_torch.py` runs in a new process. Nothing here may import torch, or `transformers` too early."""

from __future__ import annotations

import asyncio
import sys
import traceback
from importlib import import_module

from fastapi.testclient import TestClient

from lmray.inference.engines.base import Placement, TokenEvent, TokenLogprob
from lmray.scheduling.resources.torch_process import hide_torch_from_transformers
from lmray.serve.plan import should_hide_torch
from lmray.serve.replica.start import start_replica


def call_without_torch(function, *arguments):
    """Fails with the stack that imported torch."""
    stacks = []

    def note_import(event, details):
        if event == "import" and details[0] == "torch":
            stacks.append("".join(line for line in traceback.format_stack() if "<frozen" not in line))

    sys.addaudithook(note_import)
    result = function(*arguments)
    assert "torch" not in sys.modules, stacks[-1:]
    return result


class Replicas:
    def __init__(self):
        self.prompts = []

    async def stream(self, request):
        self.prompts.append(request.prompt_ids)
        if request.pooling:
            yield TokenEvent(request.id, None, "length", outputs=b"\0\0\x80?" * 32)
            return
        top = tuple((token_id, -1.0) for token_id in request.sampling.logprob_token_ids)
        yield TokenEvent(request.id, 70, "length", logprob=TokenLogprob(70, -1.0, top) if top else None)

    async def call_all(self, method, *arguments):
        return []


def ask_gateways(cases):
    """The prompts that the replicas get. Each case is a plan, a route and a body."""
    if should_hide_torch([plan for plan, _, _ in cases]):
        hide_torch_from_transformers()
    build_app = import_module("lmray.teams.app").build_endpoint_app
    model_replicas = import_module("lmray.serve.http.build").ModelReplicas

    replicas = Replicas()
    for plan, route, body in cases:
        merged = dict.fromkeys(plan.merged, replicas)
        app = build_app([model_replicas(plan, replicas, merged, max_length=8192, max_concurrent=1)])
        response = TestClient(app, base_url="http://127.0.0.1").post(route, json={"model": plan.model_name} | body)
        assert response.status_code == 200, (plan.model_name, response.text)
    return replicas.prompts


def ask_replica(plan, config, adapter, request):
    """The tokens of `request`, from a replica that has loaded `adapter` as `a`."""
    import_module("lmray.serve.replica.live")
    return ask_engine(
        start_replica(plan, config, Placement(), dtype="float32", num_cpus=1, report_phase=print), adapter, request
    )


def ask_launches(launches, adapter, request):
    import_module("lmray.inference.engines._llama_cpp.start")
    return [ask_engine(launch.start(), adapter, request) for launch in launches]


def ask_engine(engine, adapter, request):
    async def ask():
        try:
            await engine.add_adapter("a", adapter)
            return [event.token_id async for event in engine.submit(request)]
        finally:
            await engine.close()

    return asyncio.run(ask())
