"""Backends of `lmray chat`: an endpoint, or a model in this process."""

from __future__ import annotations

import asyncio
import os
import shlex
import sys
from collections.abc import AsyncGenerator, Callable, Generator, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lmray.cli.output import print_stderr
from lmray.errors import CapacityError, ConfigError, RemoteError

if TYPE_CHECKING:
    from lmray.inference.engines.base import Engine
    from lmray.inference.protocol.images import ImageReader
    from lmray.inference.protocol.trained import CallDefaults, TrainedVersion
    from lmray.models.loading.opened import OpenedModel
    from lmray.serve.client import ChatDelta

Messages = Sequence[Mapping[str, Any]]
StreamChat = Callable[[str, Messages], "Generator[ChatDelta, None, None]"]
KEY_VARIABLE = "LMRAY_API_KEY"
MAX_LENGTH = 4096
"""Maximum tokens of a local conversation, if the model's context is that long. Longer trained rows raise it."""


@dataclass(frozen=True)
class ChatBackend:
    """A source of chat responses that serves one or more model names."""

    default_model: str
    """The initially selected model."""
    list_models: Callable[[], list[str]]
    stream: StreamChat
    """Streams a model's response to a conversation. Closing the generator cancels the request."""


def connect_endpoint(url: str, model: str | None, key_file: Path | None, **sampling: Any) -> ChatBackend:
    """Backend for an OpenAI-compatible endpoint. `sampling`: `max_tokens`, `temperature`. Raises ConfigError for an
    unreadable API key, and what `_choose_model` raises if no model is given."""
    from lmray.serve.client import describe_models, has_recorded_call, list_models, stream_chat_events

    key = _read_key(key_file)
    model = model or _choose_model(url, describe_models(url, api_key=key))
    print_stderr(f"{url}: {model}")

    def stream(name: str, messages: Messages) -> Generator[ChatDelta, None, None]:
        temperature = sampling["temperature"]
        if temperature is None and not has_recorded_call(url, name, api_key=key):
            temperature = 0.0
        max_tokens = sampling["max_tokens"]
        yield from stream_chat_events(url, name, messages, api_key=key, max_tokens=max_tokens, temperature=temperature)

    return ChatBackend(model, partial(list_models, url, api_key=key), stream)


def _choose_model(url: str, cards: Mapping[str, Mapping[str, Any]]) -> str:
    """The only tuned model among the `cards` of `/v1/models`, or the only model; or else the one that the user types.

    Raises:
        RemoteError: The endpoint serves no model.
        ConfigError: There are several, and no terminal to ask at.
    """
    if not cards:
        raise RemoteError(url, "serves no model")

    # An adapter is also listed as `BASE:NAME`, and an embedder or a reranker has a task.
    aliases = {f"{card.get('parent')}:{name}" for name, card in cards.items()}
    chatting = [name for name, card in cards.items() if name not in aliases and not card.get("task")] or list(cards)

    # A full model may be a tuned one too, so only the base models of adapters are ruled out.
    bases = {card.get("parent") for card in cards.values()}
    candidates = [name for name in chatting if name not in bases] or chatting
    if len(candidates) == 1:
        return candidates[0]

    names = ", ".join(chatting)
    answer = ""
    if sys.stdin.isatty():
        print_stderr(f"{url} serves {names}. Which model?")
        answer = sys.stdin.readline().strip()
    if answer not in cards:
        hint = f"name one, as in `--model {shlex.quote(candidates[0])}`"
        raise ConfigError(url, "serves several models", allowed=names, hint=hint)
    return answer


def _read_key(path: Path | None) -> str | None:
    where = f"API key file {path}" if path is not None else KEY_VARIABLE
    try:
        words = (path.read_text(encoding="utf-8") if path is not None else os.environ.get(KEY_VARIABLE, "")).split()
    except (OSError, UnicodeDecodeError) as error:
        reason = getattr(error, "strerror", None) or "not UTF-8"
        raise ConfigError(where, f"cannot be read: {reason}") from None
    if path is not None and not words:
        raise ConfigError(where, "is empty", hint="put the key on its first line")
    if words and not words[0].isascii():
        raise ConfigError(where, "is not a valid API key", allowed="ASCII letters, digits and punctuation")
    return words[0] if words else None


@contextmanager
def open_local_backend(target: str, *, trust_remote_code: bool = False, **sampling: Any) -> Iterator[ChatBackend]:
    """Backend that runs `MODEL[:ADAPTER]` on the built-in engine, on a GPU if there is one."""
    import torch

    from lmray.inference.protocol.sampling_defaults import read_sampling_defaults
    from lmray.inference.protocol.trained import CallDefaults, TrainedVersion
    from lmray.models.merge_rounding import keep_merged_update
    from lmray.models.precision import resolve_dtype
    from lmray.scheduling.resources.cuda import check_cuda

    source, ref = _split_target(target)
    model = _open_target(source, ref, trust_remote_code=trust_remote_code)
    device = "cuda" if torch.cuda.is_available() else "cpu"
    try:
        check_cuda()
    except CapacityError as error:
        print_stderr(f"running on the CPU: {error}")
    dtype, _ = resolve_dtype(keep_merged_update("auto", model.folder), device)
    start = _start_embedder if model.saved.has_head else _start_language_model
    engine, version = start(model, dtype, device)
    with asyncio.Runner() as runner:
        try:
            if model.adapter is not None:
                runner.run(engine.add_adapter(ref, model.adapter))
            print_stderr(f"{target}: {model.folder}, {device}")
            versions = {source: version}
            if model.adapter is not None:
                versions[ref] = TrainedVersion.from_adapter_folder(version.tokenizer, model.adapter)
            defaults = CallDefaults(read_sampling_defaults(model.folder))  # as at an endpoint
            local = _LocalBackend(engine, versions, source, sampling, defaults, _make_image_reader())
            yield ChatBackend(ref or source, lambda: [source, *([ref] if ref else [])], local.bind(runner))
        finally:
            runner.run(engine.close())


def _start_language_model(model: OpenedModel, dtype: str, device: str) -> tuple[Engine, TrainedVersion]:
    from lmray.inference.engines.native import Native
    from lmray.inference.protocol.trained import TrainedVersion
    from lmray.models.loading.load import get_stop_token_ids
    from lmray.models.rope import get_max_positions
    from lmray.scheduling.resources.hardware import count_usable_cores
    from lmray.serve.trained_length import compute_needed_length

    loaded = model.load_weights(dtype, device=device)
    tokenizer = model.load_tokenizer()
    version = TrainedVersion.from_folder(tokenizer, model.folder)
    max_length = max(MAX_LENGTH, compute_needed_length([model.saved.call] if model.saved.call else []))
    max_length = min(max_length, get_max_positions(loaded.config) or max_length)
    config = Native(max_batch_size=1, max_adapters=1, max_length=max_length)
    stops = get_stop_token_ids(loaded, tokenizer)
    return config.start(loaded, stop_token_ids=stops, threads=count_usable_cores(), tokenizer=tokenizer), version


def _start_embedder(model: OpenedModel, dtype: str, device: str) -> tuple[Engine, TrainedVersion]:
    """Starts an embedder with a head, which answers with a label."""
    from lmray.inference.engines.pooling import Pooling
    from lmray.inference.protocol.decider import Decider
    from lmray.inference.protocol.trained import TrainedVersion
    from lmray.models.pooling.encoder import TextEncoder
    from lmray.models.pooling.spec import read_pooling_spec
    from lmray.scheduling.resources.hardware import count_usable_cores

    tokenizer = model.load_tokenizer(chat=False)
    decider = Decider.from_folder(model.folder, TextEncoder(read_pooling_spec(model.folder, "embed"), tokenizer))
    assert decider is not None
    version = replace(TrainedVersion.from_folder(tokenizer, model.folder), decider=decider)

    loaded = model.load_weights(dtype, device=device, pooling="embed")
    config = Pooling(max_batch_size=1).model_copy(update={"max_length": decider.max_length})
    return config.start(loaded, stop_token_ids=(), threads=count_usable_cores(), tokenizer=tokenizer), version


def _make_image_reader() -> ImageReader:
    """An image reader with the limits for image files, and as many images as fit into the context."""
    from lmray.config.endpoint import HttpLimits
    from lmray.inference.protocol.images import ImageReader
    from lmray.models.vision.image import DEFAULT_LIMITS

    max_bytes = DEFAULT_LIMITS.max_bytes * MAX_LENGTH
    max_pixels = DEFAULT_LIMITS.max_pixels
    return ImageReader(HttpLimits(max_images=MAX_LENGTH, max_image_bytes=max_bytes, max_image_pixels=max_pixels))


@dataclass(frozen=True)
class _LocalBackend:
    """Adapts an in-process engine to the chat interface."""

    engine: Engine
    versions: Mapping[str, TrainedVersion]
    source: str
    """Name of the base model; any other name is an adapter."""
    sampling: Mapping[str, Any]
    defaults: CallDefaults
    images: ImageReader

    def bind(self, runner: asyncio.Runner) -> StreamChat:
        """Wraps the async stream in a generator that `runner` drives. Ctrl-C cancels the current response."""

        async def next_chunk(chunks: AsyncGenerator[ChatDelta, None]) -> ChatDelta | None:
            return await anext(chunks, None)

        def stream(name: str, messages: Messages) -> Generator[ChatDelta, None, None]:
            chunks = self._stream(name, messages)
            try:
                while (chunk := runner.run(next_chunk(chunks))) is not None:
                    yield chunk
            finally:
                runner.run(chunks.aclose())

        return stream

    async def _stream(self, name: str, messages: Messages) -> AsyncGenerator[ChatDelta, None]:
        from lmray.inference.protocol.formats import ChatFormat, make_engine_requests
        from lmray.inference.protocol.openai import ChatRequest, parse_request
        from lmray.models.call import choose_max_tokens
        from lmray.models.vision.processor import get_image_processor
        from lmray.serve.client import ChatDelta

        body = {"model": name, "messages": [dict(message) for message in messages], **self.sampling}
        version = self.versions[name]
        if body["max_tokens"] is None:
            body["max_tokens"] = choose_max_tokens(version.call and version.call.max_answer_tokens)
        if body["temperature"] is None:
            body["temperature"] = version.call.scored_temperature if version.call else 0.0
        filled = self.defaults.fill_sampling(parse_request(ChatRequest, body), version)
        prompting = self.defaults.choose_prompting(version)
        chat = ChatFormat(filled, version.tokenizer, separate_reasoning=True, prompting=prompting)
        if sources := chat.request.image_sources:
            chat.set_images(await self.images.read(sources, get_image_processor(version.tokenizer)))
        adapter = None if name == self.source else name
        [(request, prompt)] = make_engine_requests(chat, adapter, self.engine.capabilities.max_length)
        completion = chat.make_builder(prompt, ())
        num_tokens = 0
        submit = self.engine.submit
        events = submit(request) if version.decider is None else version.decider.stream_label(request, submit)
        async with aclosing(events):
            async for event in events:
                num_tokens += event.num_tokens
                delta = completion.push(event)
                yield ChatDelta(delta.text, delta.finish_reason, reasoning=delta.reasoning)
        num_prompt = len(request.prompt_ids)
        usage = {"prompt_tokens": num_prompt, "completion_tokens": num_tokens, "total_tokens": num_prompt + num_tokens}
        yield ChatDelta(usage=usage)


def _split_target(target: str) -> tuple[str, str]:
    """Splits `MODEL[:ADAPTER]`. The model may be a folder, a bucket's URL, `artifact:NAME` or `pypi:PACKAGE`."""
    if Path(target).exists():
        return target, ""
    schemes = ("artifact:", "pypi:", "s3:", "gs:", "az:")
    prefix = next((scheme for scheme in schemes if target.startswith(scheme)), "")
    source, _, ref = target.removeprefix(prefix).partition(":")
    return prefix + source, ref


def _open_target(source: str, ref: str, *, trust_remote_code: bool) -> OpenedModel:
    """The model `source`, with the adapter `ref` if that is given. Raises ArtifactError if they do not match."""
    from lmray.models.loading.source import find_model, open_saved_model
    from lmray.models.saved import SavedModel
    from lmray.store.artifacts.artifact import Artifacts
    from lmray.store.storage.store import open_store

    model = find_model(source, trust_remote_code=trust_remote_code, weights=False)
    if not ref:
        return model.open(trust_remote_code=trust_remote_code)

    registry = Artifacts(open_store())
    saved = SavedModel.from_artifact(registry, registry.find(ref), trust_remote_code=trust_remote_code)
    if model.has_other_merge(saved.base):
        return open_saved_model(saved)
    suggested = saved.base.source if saved.is_adapter else "artifact"
    saved.check_adapter_of(model.source, model.digest, hint=f"lmray chat {suggested}:{ref}")

    # The user's copy of the base model may lie elsewhere than the one that was trained on.
    base = replace(saved.base, source=model.source, revision=model.revision)
    return open_saved_model(replace(saved, base=base))
