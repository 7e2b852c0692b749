"""A batch inference worker: one engine that generates a shard at a time, with all its rows submitted concurrently."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from contextlib import aclosing
from functools import partial
from typing import Any

from lmray.data.chat.control_tokens import decode_visible
from lmray.data.prompts import PromptRow
from lmray.errors import DataError, LmrayError
from lmray.generate.limits import tokenize_prompt
from lmray.generate.plan import (
    GeneratePlan,
    PreparedGeneration,
    check_worker_plan,
    get_json_schema,
    make_plan,
    make_sampling_params,
    output_folder,
    prepare_generation,
    resolve_engine,
)
from lmray.generate.requests import RequestFile
from lmray.generate.responder import Responder, is_row_error, retry_while_overloaded
from lmray.generate.server_worker import ServerWorker
from lmray.generate.shards import OutputRow, ShardRecord, ShardStore
from lmray.generate.tool_calls import Tools, make_call_parser
from lmray.inference.engines._gather import gather_or_cancel
from lmray.inference.engines._native.loading import load_opened_model
from lmray.inference.engines.base import Engine, Placement, Request
from lmray.inference.output.detokenize import CompletionText
from lmray.inference.output.response_template import ResponseFormat, ResponseStream
from lmray.inference.output.responses import encode_answer_opening, get_response_format, join_reasoning
from lmray.job import BatchJob, GenerateJob, SynthesizeJob
from lmray.job.synthesize import has_server_teacher
from lmray.models.kinds import enable_feature_cache
from lmray.models.loading.load import get_stop_token_ids
from lmray.models.loading.source import format_version
from lmray.models.merge_rounding import keep_merged_update
from lmray.models.precision import resolve_dtype
from lmray.scheduling.resources.hardware import limit_onednn_cache
from lmray.store.storage.store import run_folder


class GenerateWorker:
    """Generates shards of `job`. Raises the errors of `prepare_generation`, and ArtifactError if this machine's model,
    adapters or data differ from `plan`."""

    def __init__(
        self,
        job: BatchJob,
        plan: GeneratePlan,
        *,
        device: str = "cpu",
        threads: int = 1,
        flush: Callable[[], None] = lambda: None,
    ):
        """`flush` returns once writes to the run folder are visible to other workers."""
        limit_onednn_cache()
        self._flush = flush
        self._job = job
        self._prepared = prepare_generation(job, plan)
        check_worker_plan(plan, make_plan(job, self._prepared))
        self._shards = open_shard_store(job, plan)
        self._loop = asyncio.Runner()
        self._engine = _start_engine(job, self._prepared, device=device, threads=threads)
        self._loop.run(self._add_adapters())
        self._responder: Responder | None = None
        if isinstance(job, GenerateJob) and isinstance(requests := self._prepared.prompts, RequestFile):
            adapter = self._prepared.adapters.get(job.adapter or "")
            model = self._prepared.model
            pooling = self._prepared.pooling
            self._responder = Responder(
                job,
                requests,
                self._engine,
                self._prepared.tokenizer,
                adapter,
                pooling=pooling,
                version=format_version(model.source, model.digest) if pooling else "",
                sampling_defaults=self._prepared.sampling_defaults,
            )

    def generate_shard(self, index: int) -> ShardRecord:
        """Generate and write shard `index`. A row that fails gets an error instead of choices. Raises LmrayError if the
        engine fails or too many workers died on it, and RemoteError, ArtifactError or CapacityError for a server."""
        self._shards.record_attempt(index, max_failures=self._job.resources.max_failures)
        self._flush()
        began = time.time()
        outputs = self._loop.run(self._run_shard(index))
        record = self._shards.write(index, outputs, began=began, ended=time.time())
        self._flush()
        return record

    def close(self) -> None:
        self._loop.run(self._engine.close())
        self._loop.close()

    async def _add_adapters(self) -> None:
        for name, folder in {adapter.name: adapter.folder for adapter in self._prepared.adapters.values()}.items():
            await self._engine.add_adapter(name, folder)

    async def _run_shard(self, index: int) -> list[OutputRow]:
        rows = self._shards.rows(index)
        prompts = self._prepared.prompts
        if not isinstance(prompts, RequestFile):
            return await self._run_rows({row: prompts[row] for row in rows}, str(index))
        assert self._responder is not None
        return await self._responder.respond(rows)

    async def _run_rows(self, rows: Mapping[int, PromptRow], salt: str) -> list[OutputRow]:
        """Tokenizes all prompts first, so that the engine receives them together. The prefix cache is salted per shard,
        so that completions do not depend on earlier shards."""
        encoded = {}
        for row, item in rows.items():
            system_message = self._prepared.system_messages.get(item.adapter or self._job.adapter or None)
            encoded[row] = tokenize_prompt(self._prepared.tokenizer, item.prompt.with_system_message(system_message))
        return await gather_or_cancel(self._run_row(row, item, encoded[row], salt) for row, item in rows.items())

    async def _run_row(self, row: int, item: PromptRow, ids: tuple[int, ...] | DataError, salt: str) -> OutputRow:
        named = item.adapter or self._job.adapter
        adapter = self._prepared.adapters[named].name if named else None
        output: OutputRow = {"index": row, "id": item.id, "adapter": adapter, "choices": []}
        usage = {"prompt_tokens": 0, "completion_tokens": 0}
        images = item.prompt.images
        if self._prepared.prompts.has_images:
            output["images"] = [image.digest for image in images]
        try:
            if isinstance(ids, DataError):
                raise ids
            form = get_response_format(self._prepared.tokenizer) if item.prompt.text is None else None
            if form is not None and get_json_schema(self._job, self._prepared.prompts) is not None:
                # The schema applies from the first token, so the prompt opens the answer and nothing is left to parse.
                ids += encode_answer_opening(self._prepared.tokenizer, ids)
                form = None
            make_params = partial(make_sampling_params, self._job, row, prompts=self._prepared.prompts)
            requests = [
                Request(f"{row}-{index}", ids, make_params(index), adapter, salt, images)
                for index in range(self._job.sampling.n)
            ]
            tools = item.prompt.tools if isinstance(self._job, SynthesizeJob) else None
            results = await gather_or_cancel(
                retry_while_overloaded()(self._complete, request, form, tools) for request in requests
            )
        except LmrayError as error:
            if not is_row_error(error, self._engine):
                raise
            return output | {"usage": usage, "error": _one_line(error)}
        choices = [{"index": index, **choice} for index, (choice, _) in enumerate(results)]
        usage = {"prompt_tokens": len(ids), "completion_tokens": sum(count for _, count in results)}
        return output | {"choices": choices, "usage": usage, "error": None}

    async def _complete(
        self, request: Request, form: ResponseFormat | None, tools: Tools | None
    ) -> tuple[dict[str, Any], int]:
        """One completion's text, finish reason and, if requested, mean log-probability; and its token count. A
        response in the format `form` is parsed, and its text has the reasoning between `<think>` tags. With
        `tools`, the text keeps the control tokens that mark their calls, which are parsed later."""
        tokenizer = self._prepared.tokenizer
        stops = self._job.sampling.stop
        thoughts = list[str]()
        pieces = list[str]()
        count = 0
        logprobs = list[float]()
        markers = make_call_parser(tokenizer, tools).markers if tools else ()
        marker_ids = {tokenizer.convert_tokens_to_ids(marker) for marker in markers} - {tokenizer.unk_token_id}
        text = CompletionText(lambda ids: decode_visible(tokenizer, ids, keep=marker_ids), stops)
        response = None
        if form is not None:
            response = ResponseStream(form, tokenizer, request.prompt_ids, stops=stops, tools=tools, keep=markers)
        async with aclosing(self._engine.submit(request)) as events:
            async for event in events:
                count += event.num_tokens
                logprobs += [] if event.logprob is None else [event.logprob.logprob]
                if response is None:
                    piece, reason = text.push(event.token_id, event.finish_reason)
                else:
                    thought, piece, reason = response.push_all(event.token_ids, event.finish_reason)
                    thoughts.append(thought)
                pieces.append(piece)
                if reason is not None:
                    mean = {"logprob": sum(logprobs) / len(logprobs)} if logprobs else {}
                    whole = join_reasoning("".join(thoughts), "".join(pieces))
                    return {"text": whole, "finish_reason": reason, **mean}, count
        raise LmrayError(f"request {request.id}", "the completion ended prematurely")


def start_worker(
    job: BatchJob, plan: GeneratePlan, *, device: str, threads: int, flush: Callable[[], None] = lambda: None
) -> GenerateWorker | ServerWorker:
    if has_server_teacher(job):
        return ServerWorker(job, plan, open_shard_store(job, plan), flush)
    return GenerateWorker(job, plan, device=device, threads=threads, flush=flush)


def open_shard_store(job: BatchJob, plan: GeneratePlan) -> ShardStore:
    sizes = {"num_rows": plan.data.rows, "size": job.output.shard_size}
    return ShardStore(run_folder(job), output_folder(job), **sizes, suffixes=job.output.suffixes)


def _start_engine(job: BatchJob, prepared: PreparedGeneration, *, device: str, threads: int) -> Engine:
    dtype, _ = resolve_dtype(keep_merged_update(job.model.dtype, prepared.model.folder), device)
    opened = prepared.model.open(trust_remote_code=job.model.trust_remote_code, rope_scaling=job.model.rope_scaling)
    model = load_opened_model(job.engine, opened, dtype=dtype, device=device, quantization=job.model.quantization)
    if job.engine.needs_weights:
        enable_feature_cache(model, prepared.model.digest, dtype, job.model.quantization)
    stops = get_stop_token_ids(model, prepared.tokenizer)
    has_grammars = get_json_schema(job, prepared.prompts) is not None or isinstance(prepared.prompts, RequestFile)
    tokenizer = prepared.tokenizer if has_grammars or not job.engine.needs_weights else None
    placement = Placement(job.resources.num_gpus)
    engine = resolve_engine(job).fit_to(model)
    return engine.start_on(placement, model, stop_token_ids=stops, threads=threads, tokenizer=tokenizer)


def _one_line(error: LmrayError) -> str:
    """The error on one line, without its location, which the row already gives."""
    parts = [error.found, error.allowed and f"allowed: {error.allowed}", error.hint and f"hint: {error.hint}"]
    return "; ".join(part for part in parts if part)
