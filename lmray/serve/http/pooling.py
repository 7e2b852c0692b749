"""The routes of embedders and rerankers."""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import partial

import numpy as np
from fastapi import Request
from fastapi.responses import Response

from lmray.errors import LmrayError
from lmray.inference.engines.base import Request as EngineRequest
from lmray.inference.engines.base import TokenEvent
from lmray.inference.protocol.fields import ignored_header
from lmray.inference.protocol.openai import parse_request
from lmray.inference.protocol.pooling import EmbeddingRequest, PoolingRequest, RerankRequest
from lmray.serve.fleet.retry import RequestGroup
from lmray.serve.http.body import parse_body, read_body
from lmray.serve.http.disconnect import merge_streams
from lmray.serve.http.intake import MAX_INLINE_SIZE, Intake, check_task, make_version_header, resolve_model
from lmray.serve.http.prompt_filters import PromptFilters
from lmray.serve.http.request_stats import RequestStats
from lmray.serve.http.routed_model import RoutedModel
from lmray.serve.http.settings import GatewaySettings

NUM_POOLING_PARTS = 8
"""A request to an embedder or a reranker is split into batches; this many of them are at the replicas at a time."""


class PoolingRoutes:
    def __init__(self, intake: Intake, settings: GatewaySettings):
        self._intake = intake
        self._settings = settings

    async def embed(self, http: Request) -> Response:
        return await self._pool(http, EmbeddingRequest)

    async def rerank(self, http: Request) -> Response:
        return await self._pool(http, RerankRequest)

    async def _pool(self, http: Request, kind: type[PoolingRequest]) -> Response:
        """Handles a request to an embedder or a reranker. If one input is refused, none is run."""
        key, charge_prompt = await self._intake.admit(http)
        stats: RequestStats = http.state.stats
        limits = self._settings.limits

        content = await read_body(http, limits)
        if len(content) > MAX_INLINE_SIZE:
            self._intake.check_threads()
        request = await self._intake.run_by_size(http, len(content), lambda: parse_request(kind, parse_body(content)))

        route = await resolve_model(http, request.model, key)
        model = route.model
        stats.model = route.label
        check_task(route, kind.task)

        tokenizers = await model.get_tokenizers()
        filters = PromptFilters(self._settings.filters, tokenizers.base)
        encoder = model.encoder  # read only now: it is set when the tokenizers are loaded
        assert encoder is not None
        rewrite = None
        if self._settings.filters:
            rewrite = partial(filters.filter_text, stats=stats, param=kind.field)
        encode = partial(
            request.make_engine_requests,
            encoder,
            limits,
            max_length=model.settings.max_length,
            size=model.settings.max_inputs_per_call,
            rewrite=rewrite,
        )
        batches = await self._intake.run_by_size(http, len(content), encode)

        num_tokens = sum(len(batch.prompt_ids) for batch in batches)
        await charge_prompt(num_tokens)
        outputs = await run_pooling_batches(http, model, batches)

        usage = {"prompt_tokens": num_tokens, "total_tokens": num_tokens}
        served_name = model.name
        if model.settings.versions:  # vectors of different versions cannot be compared
            served_name += f"@{model.settings.versions[0]}"

        def render() -> str:
            return json.dumps(request.render(outputs, encoder.spec) | {"model": served_name, "usage": usage})

        body = await self._intake.run_by_size(http, outputs.size, render)
        headers = ignored_header(request.ignored_fields()) | make_version_header(route)
        return Response(body, media_type="application/json", headers=headers)


async def run_pooling_batches(http: Request, model: RoutedModel, batches: Sequence[EngineRequest]) -> np.ndarray:
    """Runs `batches` on the replicas, and returns a row of outputs for each input, in the order of the inputs.
    Raises LmrayError if an output is not finite."""
    stats: RequestStats = http.state.stats
    timeout_s = model.settings.limits.answer_timeout_s
    group = RequestGroup(key=stats.key)
    if len(batches) == 1 and model.batcher.takes(batches[0]):
        streams = [model.batcher.stream(batches[0])]
    else:
        streams = [model.stream(batch, group) for batch in batches]
    events = merge_streams(
        http,
        streams,
        max_concurrent=NUM_POOLING_PARTS,
        timeout_s=timeout_s,
        get_allowance_s=model.get_start_allowance_s,
    )
    stats.exit_stack.push_async_callback(events.aclose)

    buffers = [b""] * len(batches)
    async for index, event in events:  # batches finish in any order
        buffers[index] = event.outputs
    # There are no tokens, so the time until all outputs are here counts as the time to first token.
    stats.record_event(TokenEvent("", None), None)

    num_inputs = sum(len(batch.pooling.lengths) for batch in batches if batch.pooling)
    outputs = np.frombuffer(b"".join(buffers), np.float32).reshape(num_inputs, -1)
    if not np.isfinite(outputs).all():  # JSON has neither NaN nor infinity
        raise LmrayError(model.name, "the model's outputs are not finite", hint="set `model.dtype: float32`")
    return outputs
