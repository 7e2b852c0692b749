"""One base model in a gateway: its backend, limits and tokenizers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from transformers import PreTrainedTokenizerBase

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError, RemoteError
from lmray.inference.engines.base import Request, TokenEvent
from lmray.inference.protocol.completion import Backend
from lmray.inference.protocol.decider import Decider
from lmray.inference.protocol.trained import TrainedVersion
from lmray.models.pooling.encoder import TextEncoder
from lmray.models.vision.processor import ImageProcessor, get_image_processor
from lmray.serve.fleet.fleet import Fleet
from lmray.serve.fleet.retry import RequestGroup
from lmray.serve.fleet.single_flight import SingleFlightCache
from lmray.serve.http.batching import EmbeddingBatcher
from lmray.serve.http.settings import GatewaySettings
from lmray.serve.models.questions import TrainedQuestions
from lmray.serve.models.tokenizers import AdapterTokenizers

MAX_OPEN_VERSIONS = 16384
logger = get_logger(__name__)


@dataclass(frozen=True)
class ModelTokenizers:
    """The tokenizers of a base model, and of the adapters that have their own chat template."""

    base: PreTrainedTokenizerBase
    by_adapter: Mapping[str, PreTrainedTokenizerBase]
    questions: TrainedQuestions = field(default_factory=TrainedQuestions)
    """What the prompts of decisions are built from, beside a tokenizer."""
    call_folder: Path | None = None
    """The folder that records the call of the only model, if that is not the folder of its tokenizer."""
    needs_system_role: bool = False
    """Whether the job supplies a system message, which the template of a version may not have a place for."""
    decider: Decider | None = None
    """The head of the only model, if that is an embedder with one."""
    _versions: dict[tuple[str, str | None], TrainedVersion] = field(default_factory=dict, init=False)

    def select(self, name: str) -> PreTrainedTokenizerBase:
        """The tokenizer for an adapter or the base model. May read the store."""
        return self.by_adapter.get(name, self.base)

    def get_open_version(self, name: str, ref: str | None) -> TrainedVersion | None:
        """What `open_version` has returned, if it is still cached. Never blocks."""
        return self._versions.get((name, ref))

    def open_version(self, name: str, ref: str | None) -> TrainedVersion:
        """The version `ref` of the adapter `name`. A base or merged model has no `ref`, as a gateway serves only one
        version of it. May read the store, and raises RemoteError."""
        version = self.get_open_version(name, ref)
        if version is not None:
            return version

        try:
            version = self._read_version(name, ref)
        except (ArtifactError, OSError) as error:  # which names paths that clients must not see
            logger.error("the chat template or the call of `%s` cannot be read: %s", ref or name, error)
            raise RemoteError(name, "its chat template or its call cannot be read; see the gateway's log") from error
        if self.needs_system_role and self.decider is None:
            version = version.with_system_role()

        if len(self._versions) >= MAX_OPEN_VERSIONS:
            self._versions.clear()
        self._versions[name, ref] = version
        return version

    def _read_version(self, name: str, ref: str | None) -> TrainedVersion:
        if ref is not None and isinstance(self.by_adapter, AdapterTokenizers):
            return self.by_adapter.open_version(name, ref, self.questions)

        tokenizer = self.select(name)
        if ref is not None:
            return TrainedVersion(tokenizer, question=self.questions.find_in_artifact(ref))
        folder = self.call_folder or tokenizer.name_or_path
        if not folder:
            return TrainedVersion(tokenizer)
        return replace(TrainedVersion.from_folder(tokenizer, Path(folder)), decider=self.decider)


class RoutedModel:
    """A base model that requests are routed to. While its tokenizers cannot be loaded, it alone is unavailable."""

    def __init__(self, backend: Backend, settings: GatewaySettings, load_tokenizers: Callable[[], ModelTokenizers]):
        self.backend = backend
        self.settings = settings
        self.name = settings.model
        self.catalog = backend.catalog if isinstance(backend, Fleet) else None
        self.image_processor: ImageProcessor | None = None
        self.encoder: TextEncoder | None = None
        """The text encoder of an embedder or a reranker, once its tokenizer is loaded."""
        self.decider: Decider | None = None
        """The head of an embedder, once its tokenizer is loaded. It always belongs to the embeddings, also in a rolling
        update: a gateway serves one version, and passes on nothing from the replicas of another."""
        self.batcher = EmbeddingBatcher(
            lambda request: self.stream(request, RequestGroup()),
            max_inputs=settings.max_inputs_per_call,
            max_wait_s=settings.max_wait_s,
            max_members=settings.max_joined,
        )
        self._load_tokenizers = load_tokenizers
        self._tokenizers: ModelTokenizers | None = None
        self._reload = SingleFlightCache(lambda: asyncio.to_thread(self.load_or_log))
        self._last_error = ""

    @property
    def takes_images(self) -> bool:
        return self.image_processor is not None and self.settings.limits.max_images > 0

    def load(self) -> ModelTokenizers:
        """Loads the tokenizers, and raises their errors."""
        tokenizers = self._load_tokenizers()
        tokenizers.base("")  # the first call may change its settings, which is not thread-safe
        self.image_processor = get_image_processor(tokenizers.base) if self.settings.supports_images else None
        self.encoder = self.settings.pooling and TextEncoder(self.settings.pooling, tokenizers.base)
        if self.encoder is not None and tokenizers.base.name_or_path:
            self.decider = Decider.from_folder(Path(tokenizers.base.name_or_path), self.encoder)
            tokenizers = replace(tokenizers, decider=self.decider)
        self._tokenizers = tokenizers
        return tokenizers

    def load_or_log(self) -> ModelTokenizers:
        """`load`, which logs a failure once per cause, and raises a RemoteError that clients may see."""
        try:
            return self.load()
        except Exception as error:  # a corrupt tokenizer can raise anything
            if str(error) != self._last_error:
                self._last_error = str(error)
                logger.error("model `%s` is unavailable: %s", self.name, error)
            raise RemoteError(self.name, "the model's tokenizer cannot be loaded; see the gateway's log") from error

    async def get_tokenizers(self) -> ModelTokenizers:
        """Retries a failed load, at most once a second. Raises RemoteError."""
        return self._tokenizers or await self._reload.get()

    async def ready(self) -> None:
        """Raises LmrayError unless a request would be served."""
        await self.get_tokenizers()
        await self.backend.ready()

    async def check_ready(self, merged: str | None) -> None:
        """`ready` for only one merged model, or for the base model (None) with its other adapters."""
        await self.get_tokenizers()
        if isinstance(self.backend, Fleet):
            await self.backend.check_ready(merged)
        else:
            await self.backend.ready()

    def get_start_allowance_s(self, within_s: float) -> float:
        """The time to add to the timeout of a request that began `within_s` ago, because the model had to start."""
        if isinstance(self.backend, Fleet):
            return self.backend.get_start_allowance_s(within_s)
        return 0.0

    def stream(self, request: Request, group: RequestGroup) -> AsyncGenerator[TokenEvent, None]:
        """Streams the tokens of `request`. Only a fleet routes and retries; any other backend is a single engine."""
        if self.decider is not None and request.pooling is None:
            return self.decider.stream_label(request, self.stream_embedding)
        backend = self.backend
        return backend.stream(request, group) if isinstance(backend, Fleet) else backend.stream(request)

    def stream_embedding(self, request: Request) -> AsyncGenerator[TokenEvent, None]:
        """Streams the one event of a pooling `request`, which joins those of other clients if it is small."""
        return self.batcher.stream(request) if self.batcher.takes(request) else self.stream(request, RequestGroup())
