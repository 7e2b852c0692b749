"""A fake of vLLM's OpenAI server over the native engine, with vLLM's fields, names and errors.

It rejects every field that vLLM 0.32 lacks, so that a request which vLLM would silently ignore fails here.
"""

from __future__ import annotations

import base64
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse, PlainTextResponse, Response, StreamingResponse

from lmray.errors import LmrayError
from lmray.inference.engines.base import Request as EngineRequest
from lmray.inference.engines.base import SamplingParams, TokenEvent, TokenLogprob
from lmray.inference.engines.native import Native
from lmray.models.loading.load import load_model, load_tokenizer
from lmray.models.vision.image import read_image
from lmray.models.vision.processor import get_image_processor

FIELDS = {
    "model", "prompt", "max_tokens", "temperature", "top_p", "top_k", "min_p", "seed", "repetition_penalty",
    "frequency_penalty", "presence_penalty", "logit_bias", "logprobs", "prompt_logprobs", "stream", "stop_token_ids",
    "return_token_ids", "return_tokens_as_token_ids", "cache_salt", "structured_outputs", "stream_interval",
    "stream_options", "logprob_token_ids", "min_tokens", "ignore_eos", "allowed_token_ids",
}  # fmt: skip
GENERATE_FIELDS = {
    "model", "token_ids", "content_parts", "sampling_params", "stream", "stream_options", "return_token_ids",
    "cache_salt",
}  # fmt: skip
SAMPLING_FIELDS = FIELDS - GENERATE_FIELDS - {"prompt", "return_tokens_as_token_ids"} | {"detokenize"}
NAME = "lmray-base"


class VllmServer:
    """One model with adapters loaded by path; `loads` enables runtime loading."""

    def __init__(self, folder: Path, stops: tuple[int, ...], *, key: str | None = None, loads: bool = True, **sizes):
        self.stops, self.key, self.loads = stops, key, loads
        config = Native(**{"max_batch_size": 4, "max_adapters": 4, "max_length": 128, **sizes})
        options = {"stop_token_ids": stops, "threads": 1, "tokenizer": load_tokenizer(folder, chat=False)}
        self.engine = config.start(load_model(folder, "float32"), **options)
        self.adapters: dict[str, str] = {}
        self.bodies: list[dict[str, Any]] = []
        self.traceparents: list[str | None] = []
        self.num = 0
        self.folder = folder

    def app(self) -> FastAPI:
        app = FastAPI(lifespan=self._lifespan)
        app.middleware("http")(self._guard)
        app.add_api_route("/health", lambda: Response(), methods=["GET"])
        app.add_api_route("/metrics", self.metrics, methods=["GET"])
        app.add_api_route("/v1/models", self.models, methods=["GET"])
        app.add_api_route("/v1/completions", self.complete, methods=["POST"])
        app.add_api_route("/inference/v1/generate", self.generate, methods=["POST"])
        if self.loads:
            app.add_api_route("/v1/load_lora_adapter", self.load, methods=["POST"])
            app.add_api_route("/v1/unload_lora_adapter", self.unload, methods=["POST"])
        return app

    @asynccontextmanager
    async def _lifespan(self, app: FastAPI) -> AsyncIterator[None]:
        yield
        await self.engine.close()

    async def _guard(self, http: Request, call_next) -> Response:
        """vLLM's key protects only `/v1`, and its 401 body is not in OpenAI's format."""
        given = http.headers.get("authorization")
        if self.key is not None and http.url.path.startswith(("/v1", "/inference")) and given != f"Bearer {self.key}":
            return JSONResponse({"error": "Unauthorized"}, 401)
        return await call_next(http)

    async def metrics(self) -> Response:
        stats = self.engine.stats()
        return PlainTextResponse(
            "# HELP vllm:num_requests_running Number of requests in model execution batches.\n"
            "# TYPE vllm:num_requests_running gauge\n"
            f'vllm:num_requests_running{{engine="0",model_name="{NAME}"}} {stats["running"]}.0\n'
            "# TYPE vllm:kv_cache_usage_perc gauge\n"
            f'vllm:kv_cache_usage_perc{{engine="0",model_name="{NAME}"}} {stats.get("kv_cache_usage", 0.0)}\n'
            "# HELP vllm:generation_tokens_total Number of generation tokens processed.\n"
            "# TYPE vllm:generation_tokens_total counter\n"
            f'vllm:generation_tokens_total{{engine="0",model_name="{NAME}"}} {stats["generated_tokens"]}.0\n'
        )

    async def models(self) -> dict[str, Any]:
        cards = [{"id": NAME, "root": "folder", "parent": None}]
        cards += [{"id": name, "root": path, "parent": NAME} for name, path in self.adapters.items()]
        return {"object": "list", "data": cards}

    async def load(self, http: Request) -> Response:
        asked = await http.json()
        self.last_load = asked
        name, path = asked["lora_name"], asked["lora_path"]
        if name in self.adapters:
            return _error(400, f"The lora adapter '{name}' has already been loaded.")
        try:
            await self.engine.add_adapter(name, Path(path))
        except LmrayError as error:
            return _error(500, str(error))
        self.adapters[name] = path
        return PlainTextResponse(f"Success: LoRA adapter '{name}' added successfully.")

    async def unload(self, http: Request) -> Response:
        name = (await http.json())["lora_name"]
        if self.adapters.pop(name, None) is None:
            return _error(404, f"The lora adapter '{name}' cannot be found.")
        await self.engine.remove_adapter(name)
        return PlainTextResponse(f"Success: LoRA adapter '{name}' removed successfully.")

    async def complete(self, http: Request) -> Response:
        body = await http.json()
        self.bodies.append(body)
        self.traceparents.append(http.headers.get("traceparent"))
        if odd := sorted(set(body) - FIELDS):
            return _error(400, f"unknown fields {odd}")
        if body["model"] not in (NAME, *self.adapters):
            return _error(404, f"The model `{body['model']}` does not exist.")
        if len(body["prompt"]) + body["max_tokens"] > self.engine.capabilities.max_length:
            return _error(400, "'max_tokens' is too large: this model's maximum context length is shorter.")
        if not isinstance(interval := body.get("stream_interval", 1), int) or interval < 1:
            return _error(400, f"stream_interval must be at least 1, got {interval}.")
        if body["temperature"] > 2:
            return _error(400, f"temperature must be in [0, 2], got {body['temperature']}.")
        if set(body.get("cache_salt", "")) & set("@/\\"):
            return _error(400, "Parameter 'cache_salt' must not contain '@', '/' or '\\'.")
        if body["stream"] and body.get("prompt_logprobs"):
            return _error(400, "`prompt_logprobs` are not available when `stream=True`.")
        if "stream_options" in body and not body["stream"]:
            return _error(400, "Stream options can only be defined when `stream=True`.")
        if "logprob_token_ids" in body and (len(body["logprob_token_ids"]) > 128 or body.get("logprobs") is None):
            return _error(400, "`logprob_token_ids` takes up to 128 ids, and needs `logprobs`.")
        self.num += 1
        request = self._request(body)
        if body["stream"]:
            return StreamingResponse(self._stream(request, body), media_type="text/event-stream")
        events = [event async for event in self.engine.submit(request)]
        choice = self._choice(events, body)
        if body.get("prompt_logprobs") is not None:
            read = events[0].prompt_logprobs or ()
            choice["prompt_logprobs"] = [None if one is None else _entries(one) for one in read]
        return JSONResponse({"object": "text_completion", "choices": [choice], "usage": _make_usage(events[0])})

    async def generate(self, http: Request) -> Response:
        """Expands the placeholders in `token_ids`, and has the prompt's data beside the choices."""
        body = await http.json()
        self.bodies.append(body)
        if odd := sorted(set(body) - GENERATE_FIELDS | set(body["sampling_params"]) - SAMPLING_FIELDS):
            return _error(400, f"unknown fields {odd}")
        num_top = body["sampling_params"].get("logprobs") or 0
        named = body["sampling_params"].get("logprob_token_ids")
        if num_top > 20 or (named and len(named) != num_top):
            return _error(400, "`logprobs` must be at most 20, and the number of `logprob_token_ids`.")
        files = [base64.b64decode(part["url"].partition(";base64,")[2]) for part in body["content_parts"]]
        images, tokenizer = tuple(read_image(file, "image") for file in files), load_tokenizer(self.folder)
        text = get_image_processor(tokenizer).expand(tokenizer.decode(body["token_ids"]), images)
        ids = tokenizer.encode(text, add_special_tokens=False)
        self.num += 1
        request = replace(self._request(body | body["sampling_params"] | {"prompt": ids}), images=images)
        events = [event async for event in self.engine.submit(request)]
        prompt: dict[str, Any] = {"prompt_token_ids": ids} if body.get("return_token_ids") else {}
        if not body["stream"]:
            prompt["prompt_logprobs"] = [one and _entries(one) for one in events[0].prompt_logprobs or ()]
            return JSONResponse(prompt | {"choices": [self._generate_choice(events, num_top)]})
        size = body["sampling_params"].get("stream_interval", 1)
        groups = [events[:1], *(events[start : start + size] for start in range(1, len(events), size))]
        chunks = [{"choices": [self._generate_choice(group, num_top)]} for group in groups]
        if "stream_options" in body:
            chunks.append({"choices": [], "usage": _make_usage(events[0])})
        lines = [*map(json.dumps, [prompt | chunks[0], *chunks[1:]]), "[DONE]"]
        return Response("".join(f"data: {line}\n\n" for line in lines), media_type="text/event-stream")

    def _generate_choice(self, events: list[TokenEvent], num_top: int) -> dict[str, Any]:
        def describe(one: TokenLogprob) -> dict[str, Any]:
            entries = {one.token_id: one.logprob} | dict(one.top)
            top = [{"token_id": token, "logprob": value} for token, value in entries.items()]
            return top[0] | {"top_logprobs": top[: max(num_top, 1)]}

        content = [describe(event.logprob) for event in events if event.logprob is not None]
        return self._choice(events, {"return_token_ids": True}) | {"logprobs": {"content": content}}

    def _request(self, body: dict[str, Any]) -> EngineRequest:
        same = ("max_tokens", "temperature", "top_p", "top_k", "min_p", "seed", "repetition_penalty")
        same += ("frequency_penalty", "presence_penalty", "prompt_logprobs", "min_tokens", "ignore_eos")
        told: dict[str, Any] = {name: body[name] for name in same if name in body}
        told |= {
            name: tuple(body.get(name, ())) for name in ("logprob_token_ids", "stop_token_ids", "allowed_token_ids")
        }
        told["logprobs"] = body.get("logprobs") or 0  # only they name the stop token
        if wanted := body.get("structured_outputs"):
            entry = {"json_schema": wanted["json"]} if "json" in wanted else {"lark_grammar": wanted["grammar"]}
            told["grammar"] = json.dumps({"grammars": [entry]})
        biases = body.get("logit_bias", {})
        sampling = SamplingParams(**told, logit_bias=tuple((int(token), bias) for token, bias in biases.items()))
        adapter = None if body["model"] == NAME else body["model"]
        return EngineRequest(str(self.num), tuple(body["prompt"]), sampling, adapter, body.get("cache_salt", ""))

    async def _stream(self, request: EngineRequest, body: dict[str, Any]) -> AsyncIterator[str]:
        """The first token goes alone, with the prompt's ids; then `stream_interval` tokens go together."""
        held = []
        prompt = {"prompt_token_ids": body["prompt"]}
        usage = None
        async for event in self.engine.submit(request):
            usage = usage or _make_usage(event)
            held.append(event)
            if prompt or event.finish_reason or len(held) >= body.get("stream_interval", 1):
                yield f"data: {json.dumps({'choices': [self._choice(held, body) | prompt]}, ensure_ascii=False)}\n\n"
                held = []
                prompt = {}
        if "stream_options" in body:
            yield f"data: {json.dumps({'choices': [], 'usage': usage})}\n\n"
        yield "data: [DONE]\n\n"

    def _choice(self, events: list[TokenEvent], body: dict[str, Any]) -> dict[str, Any]:
        """Includes the stop token in the ids, like vLLM. The text holds a character that `splitlines` would split
        at."""
        ids = [event.token_id for event in events if event.token_id is not None]
        choice = {"index": 0, "text": "one\u2028line", "finish_reason": events[-1].finish_reason, "logprobs": None}
        if events[-1].finish_reason == "stop":
            ids.append(events[-1].logprob.token_id)
        told = [event.logprob for event in events if event.logprob is not None]
        if body.get("logprobs") is not None:
            assert body["return_tokens_as_token_ids"]
            choice["logprobs"] = {
                "tokens": [f"token_id:{one.token_id}" for one in told],
                "token_logprobs": [one.logprob for one in told],
                "top_logprobs": [
                    {f"token_id:{token}": value for token, value in ((one.token_id, one.logprob), *one.top)}
                    for one in told
                ],
            }
        return choice | ({"token_ids": ids} if body.get("return_token_ids") else {})


def _make_usage(first: TokenEvent) -> dict[str, Any]:
    return {"prompt_tokens_details": {"cached_tokens": first.num_cached_tokens}}


def _entries(one: TokenLogprob) -> dict[str, Any]:
    return {str(token): {"logprob": value} for token, value in (*one.top, (one.token_id, one.logprob))}


def _error(status: int, message: str) -> Response:
    return JSONResponse({"error": {"message": message, "type": "BadRequestError", "code": status}}, status)
