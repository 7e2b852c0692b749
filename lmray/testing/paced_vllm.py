"""A stand-in for `vllm serve` with a GPU's speed, capacity and start time, for benchmarks and tests of endpoints.

    engine = {"name": "vllm", "python": str(install(folder, Pace(start_s=30)))}

It computes nothing: a completion repeats `Pace.tokens` up to `max_tokens`, whatever the model and the adapter. It has
continuous batching and chunked prefill, but no prefix cache, preemption, most likely tokens, `allowed_token_ids`,
images or reranking. It never writes a stop token of its own, and all of `logprob_token_ids` are equally likely.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import json
import shlex
import struct
import sys
import time
from collections import deque
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from aiohttp import web

VERSION = "0.32.0"
MAX_BATCHED_TOKENS = 8192
"""Prompt tokens that one step prefills; vLLM's default on an H100."""
CHARS_PER_TOKEN = 4
"""For prompts that arrive as text, since there is no tokenizer."""
MAX_BODY_BYTES = 2**26
PROMPT_LOGPROB = -1.0
NAMED_LOGPROB = -6.0
"""Low enough for the probabilities of any `logprob_token_ids` to add up to less than 1."""


@dataclass(frozen=True)
class Pace:
    """How the stand-in behaves. The defaults resemble a busy model of 8B parameters on one GPU."""

    step_s: float = 0.025
    """Duration of a step without prefill. Each gives every running sequence one token."""
    prefill_tokens_per_s: float = 40_000.0
    kv_cache_tokens: int = 400_000
    """A request waits until its prompt fits."""
    start_s: float = 0.0
    """Time until the server listens."""
    start_error: str | None = None
    """The server exits with this message after `start_s`."""
    tokens: tuple[tuple[int, str], ...] = ((67, "a"), (68, "b"), (69, "c"))
    """The ids and texts that completions repeat; by default of the tiny tokenizer."""
    embedding_size: int = 384


def install(folder: Path, pace: Pace | None = None) -> Path:
    """Makes `folder` an environment whose vLLM is the stand-in, and returns its interpreter, for `engine.python`.
    Another call changes the pace of the servers that start afterwards. With `folder/bin` at the end of `PATH`, it is
    the node's `vllm` command."""
    arguments = ", ".join(f"{name}={value!r}" for name, value in asdict(pace or Pace()).items())
    import_path = f"{folder.resolve()}:{Path(__file__).resolve().parents[2]}"
    files = {
        "vllm/__init__.py": "",  # or an installed vLLM would take precedence
        "vllm/entrypoints/cli/main.py": f"from {__name__} import Pace, serve\nserve(Pace({arguments}))\n",
        f"vllm-{VERSION}.dist-info/METADATA": f"Name: vllm\nVersion: {VERSION}\n",
        "python": f'#!/bin/sh\nPYTHONPATH={shlex.quote(import_path)} exec {shlex.quote(sys.executable)} -B "$@"\n',
    }
    files["bin/python"] = files["python"]
    python = shlex.quote(str(folder.resolve() / "python"))
    files["bin/vllm"] = f'#!/bin/sh\nexec {python} -m vllm.entrypoints.cli.main "$@"\n'
    for name, text in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        staged = path.with_suffix(".new")  # a replica may be starting
        staged.write_text(text, encoding="utf-8")
        staged.chmod(0o755)
        staged.replace(path)
    return folder / "python"


@dataclass(eq=False)
class Sequence:
    num_prompt_tokens: int
    max_tokens: int
    stream_interval: int = 1
    num_prefilled: int = 0
    num_generated: int = 0
    num_sent: int = 0
    outputs: asyncio.Queue[range] = field(default_factory=asyncio.Queue)
    """For each message to the client, the positions of its tokens in the completion."""

    @property
    def is_finished(self) -> bool:
        return self.num_generated == self.max_tokens

    def add_token(self) -> None:
        """Like vLLM, sends the first and the last token at once, and between them `stream_interval` at a time."""
        self.num_generated += 1
        is_due = self.num_generated - self.num_sent >= self.stream_interval
        if is_due or self.is_finished or not self.num_sent:
            self.outputs.put_nowait(range(self.num_sent, self.num_generated))
            self.num_sent = self.num_generated


class Scheduler:
    """Continuous batching, first come, first served."""

    def __init__(self, pace: Pace, max_num_seqs: int):
        self._pace = pace
        self._max_num_seqs = max_num_seqs
        self._has_work = asyncio.Event()
        self.waiting: deque[Sequence] = deque()
        self.running: list[Sequence] = []
        self.num_prompt_tokens = 0
        self.num_generated_tokens = 0

    @property
    def num_cached_tokens(self) -> int:
        return sum(sequence.num_prompt_tokens + sequence.num_generated for sequence in self.running)

    @contextmanager
    def submit(self, *sequences: Sequence) -> Iterator[None]:
        """Queues `sequences`, and aborts those that have not finished when the block ends."""
        self.waiting.extend(sequences)
        self._has_work.set()
        try:
            yield
        finally:
            for sequence in sequences:
                if sequence in self.waiting:
                    self.waiting.remove(sequence)
                elif sequence in self.running:
                    self.running.remove(sequence)

    def begin_step(self) -> float:
        """Admits what fits, and returns the duration of the step."""
        self._admit()

        num_prefilled = 0
        for sequence in self.running:
            num_tokens = min(sequence.num_prompt_tokens - sequence.num_prefilled, MAX_BATCHED_TOKENS - num_prefilled)
            sequence.num_prefilled += num_tokens
            num_prefilled += num_tokens
        self.num_prompt_tokens += num_prefilled
        return self._pace.step_s + num_prefilled / self._pace.prefill_tokens_per_s

    def end_step(self) -> None:
        for sequence in self.running:
            if sequence.num_prefilled == sequence.num_prompt_tokens:
                sequence.add_token()
                self.num_generated_tokens += 1
        self.running = [sequence for sequence in self.running if not sequence.is_finished]

    async def run(self) -> None:
        while True:
            await self._has_work.wait()
            due_s = time.monotonic()
            while self.running or self.waiting:
                # From the last deadline, so that the time of writing the tokens does not slow the pace.
                due_s = max(due_s + self.begin_step(), time.monotonic())
                await asyncio.sleep(due_s - time.monotonic())
                self.end_step()
            self._has_work.clear()

    def _admit(self) -> None:
        num_free = self._pace.kv_cache_tokens - self.num_cached_tokens
        while self.waiting and len(self.running) < self._max_num_seqs:
            num_free -= self.waiting[0].num_prompt_tokens
            if num_free < 0 and self.running:
                return
            self.running.append(self.waiting.popleft())


class Server:
    """vLLM's routes. lmray's engine sends token ids; chats and decisions are for clients without lmray before it."""

    def __init__(self, pace: Pace, *, name: str, max_num_seqs: int, max_model_len: int):
        self._pace = pace
        self._name = name
        self._max_model_len = max_model_len
        self._scheduler = Scheduler(pace, max_num_seqs)
        self._adapters: dict[str, str] = {}

    def make_app(self) -> web.Application:
        app = web.Application(client_max_size=MAX_BODY_BYTES)
        app.cleanup_ctx.append(self._run_scheduler)
        app.router.add_get("/health", self._report_health)
        app.router.add_get("/metrics", self._report_metrics)
        app.router.add_get("/v1/models", self._list_models)
        app.router.add_post("/v1/completions", self._complete)
        app.router.add_post("/v1/chat/completions", self._complete)
        app.router.add_post("/v1/decisions", self._decide)
        app.router.add_post("/v1/embeddings", self._embed)
        app.router.add_post("/v1/load_lora_adapter", self._load_adapter)
        app.router.add_post("/v1/unload_lora_adapter", self._unload_adapter)
        return app

    async def _run_scheduler(self, app: web.Application) -> AsyncIterator[None]:
        task = asyncio.create_task(self._scheduler.run())
        yield
        task.cancel()

    async def _report_health(self, http: web.Request) -> web.Response:
        return web.Response()

    async def _report_metrics(self, http: web.Request) -> web.Response:
        scheduler = self._scheduler
        values = {
            "num_requests_running": len(scheduler.running),
            "num_requests_waiting": len(scheduler.waiting),
            "kv_cache_usage_perc": min(scheduler.num_cached_tokens / self._pace.kv_cache_tokens, 1),
            "prompt_tokens_total": scheduler.num_prompt_tokens,
            "generation_tokens_total": scheduler.num_generated_tokens,
        }
        labels = f'{{engine="0",model_name="{self._name}"}}'
        return web.Response(text="".join(f"vllm:{name}{labels} {float(value)}\n" for name, value in values.items()))

    async def _list_models(self, http: web.Request) -> web.Response:
        cards = [{"id": self._name, "root": self._name, "parent": None, "max_model_len": self._max_model_len}]
        cards += [{"id": name, "root": path, "parent": self._name} for name, path in self._adapters.items()]
        return web.json_response({"object": "list", "data": cards})

    async def _load_adapter(self, http: web.Request) -> web.Response:
        body = await http.json()
        self._adapters[body["lora_name"]] = body["lora_path"]
        return web.Response(text="Success")

    async def _unload_adapter(self, http: web.Request) -> web.Response:
        name = (await http.json())["lora_name"]
        if self._adapters.pop(name, None) is None:
            return _make_error(404, f"The lora adapter '{name}' cannot be found.")
        return web.Response(text="Success")

    async def _embed(self, http: web.Request) -> web.Response:
        body = await http.json()
        inputs = body["input"]
        if isinstance(inputs, str) or isinstance(inputs[0], int):
            inputs = [inputs]

        sequences = [Sequence(_count_tokens(one), max_tokens=1) for one in inputs]
        with self._scheduler.submit(*sequences):
            for sequence in sequences:
                await sequence.outputs.get()

        size = self._pace.embedding_size
        embedding: Any = [size**-0.5] * size
        if body.get("encoding_format") == "base64":
            embedding = base64.b64encode(struct.pack(f"<{size}f", *embedding)).decode()
        data = [{"index": index, "object": "embedding", "embedding": embedding} for index in range(len(inputs))]
        usage = _make_usage(sum(sequence.num_prompt_tokens for sequence in sequences), 0)
        return web.json_response({"object": "list", "model": body["model"], "data": data, "usage": usage})

    async def _decide(self, http: web.Request) -> web.Response:
        """Takes questions of the type `choice`."""
        body = await http.json()
        questions = body["questions"]
        sequences = [Sequence(_count_tokens(json.dumps([one, body["input"]])), max_tokens=1) for one in questions]
        with self._scheduler.submit(*sequences):
            for sequence in sequences:
                await sequence.outputs.get()

        answers = []
        for question in questions:
            choices = question["choices"]
            probabilities = [{"value": choice["value"], "probability": 1 / len(choices)} for choice in choices]
            answers.append({"type": "choice", "choice": choices[0]["value"], "probabilities": probabilities})
        usage = {"input_tokens": sum(one.num_prompt_tokens for one in sequences), "output_tokens": len(sequences)}
        return web.json_response({"model": body["model"], "answers": answers, "usage": usage})

    async def _complete(self, http: web.Request) -> web.StreamResponse:
        body = await http.json()
        prompt = body.get("prompt") or json.dumps([body["messages"], body.get("tools")])
        sequence = Sequence(_count_tokens(prompt), body.get("max_tokens", 16), body.get("stream_interval") or 1)
        if body["model"] != self._name and body["model"] not in self._adapters:
            return _make_error(404, f"The model `{body['model']}` does not exist.")
        if not 0 < sequence.max_tokens <= self._max_model_len - sequence.num_prompt_tokens:
            return _make_error(400, f"Invalid max_tokens: the maximum context length is {self._max_model_len} tokens.")
        if body.get("allowed_token_ids"):
            return _make_error(400, "The paced stand-in does not apply `allowed_token_ids`.")
        if body.get("logprobs") is not None and not body.get("logprob_token_ids"):
            return _make_error(400, "The paced stand-in has no log-probabilities of sampled tokens.")

        with self._scheduler.submit(sequence):
            if body.get("stream"):
                return await self._stream(http, body, sequence)
            sequence.stream_interval = sequence.max_tokens
            while not sequence.is_finished:
                await sequence.outputs.get()

        choice = self._make_choice(body, range(sequence.max_tokens), is_last=True)
        usage = _make_usage(sequence.num_prompt_tokens, sequence.max_tokens)
        return web.json_response(_make_response(body, [choice], usage))

    async def _stream(self, http: web.Request, body: dict[str, Any], sequence: Sequence) -> web.StreamResponse:
        response = web.StreamResponse(headers={"content-type": "text/event-stream"})
        with suppress(ConnectionError):
            await response.prepare(http)
            is_last = False
            while not is_last:
                positions = await sequence.outputs.get()
                is_last = positions.stop == sequence.max_tokens
                choice = self._make_choice(body, positions, is_last=is_last)
                await response.write(_encode_event(_make_response(body, [choice])))

            if (body.get("stream_options") or {}).get("include_usage"):
                usage = _make_usage(sequence.num_prompt_tokens, sequence.max_tokens)
                await response.write(_encode_event(_make_response(body, [], usage)))
            await response.write(b"data: [DONE]\n\n")
        return response

    def _make_choice(self, body: dict[str, Any], positions: range, *, is_last: bool) -> dict[str, Any]:
        tokens = [self._pace.tokens[position % len(self._pace.tokens)] for position in positions]
        text = "".join(piece for _, piece in tokens)
        choice: dict[str, Any] = {"index": 0, "logprobs": None, "finish_reason": None, "stop_reason": None}
        if is_last:
            choice["finish_reason"] = "length"

        if "messages" not in body:
            choice["text"] = text
        elif body.get("stream"):
            choice["delta"] = {"content": text}
        else:
            choice["message"] = {"role": "assistant", "content": text}

        if body.get("return_token_ids"):
            choice["token_ids"] = [token_id for token_id, _ in tokens]
            if not positions.start:  # vLLM repeats the prompt, which its client has to parse
                choice["prompt_token_ids"] = body.get("prompt")
        if named := body.get("logprob_token_ids"):
            top = {f"token_id:{token_id}": NAMED_LOGPROB for token_id in named}
            choice["logprobs"] = {"token_logprobs": [NAMED_LOGPROB] * len(tokens), "top_logprobs": [top] * len(tokens)}
        if body.get("prompt_logprobs") is not None:
            entries = [{str(token_id): {"logprob": PROMPT_LOGPROB}} for token_id in body["prompt"][1:]]
            choice["prompt_logprobs"] = [None, *entries]
        return choice


def _count_tokens(prompt: str | list[int]) -> int:
    if isinstance(prompt, str):
        return len(prompt) // CHARS_PER_TOKEN + 1
    return len(prompt)


def _make_usage(num_prompt_tokens: int, num_completion_tokens: int) -> dict[str, int]:
    return {
        "prompt_tokens": num_prompt_tokens,
        "completion_tokens": num_completion_tokens,
        "total_tokens": num_prompt_tokens + num_completion_tokens,
    }


def _make_response(body: dict[str, Any], choices: list[Any], usage: dict[str, int] | None = None) -> dict[str, Any]:
    """The whole response to the request `body`, or a chunk of it."""
    if "messages" not in body:
        kind = "text_completion"
    elif body.get("stream"):
        kind = "chat.completion.chunk"
    else:
        kind = "chat.completion"
    return {
        "id": f"cmpl-{id(body):016x}",
        "object": kind,
        "created": int(time.time()),
        "model": body["model"],
        "choices": choices,
        "usage": usage,
    }


def _encode_event(chunk: dict[str, Any]) -> bytes:
    return f"data: {json.dumps(chunk, separators=(',', ':'))}\n\n".encode()


def _make_error(status: int, message: str) -> web.Response:
    return web.json_response({"error": {"message": message, "type": "BadRequestError", "code": status}}, status=status)


def serve(pace: Pace) -> None:
    """Runs as the command `vllm`, until SIGTERM. Ignores the arguments that it has no use for."""
    parser = argparse.ArgumentParser(prog="vllm", allow_abbrev=False)
    parser.add_argument("--uds", required=True)
    parser.add_argument("--served-model-name", required=True)
    parser.add_argument("--max-num-seqs", type=int, default=256)
    parser.add_argument("--max-model-len", type=int, default=32_768)
    options, _ = parser.parse_known_args()

    time.sleep(pace.start_s)
    if pace.start_error is not None:
        raise RuntimeError(pace.start_error)

    server = Server(
        pace, name=options.served_model_name, max_num_seqs=options.max_num_seqs, max_model_len=options.max_model_len
    )
    # A cancelled handler aborts its sequence, as vLLM does when a client disconnects.
    web.run_app(server.make_app(), path=options.uds, handler_cancellation=True, access_log=None, shutdown_timeout=0.1)
