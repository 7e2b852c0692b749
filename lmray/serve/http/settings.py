"""Settings of a gateway."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from transformers import PreTrainedTokenizerBase

from lmray.config.endpoint import NO_OVERRIDES, GenerationConfigUse, HttpLimits, RequestDefaults
from lmray.inference.output.filters.base import TextFilter
from lmray.inference.protocol.sampling_defaults import SamplingDefaults
from lmray.inference.protocol.trained import CallDefaults
from lmray.models.pooling.spec import PoolingSpec
from lmray.serve.keys import ApiKey

MAX_INPUTS_PER_CALL = 64
"""Far below a GPU's batch size, so that replicas share a long list. An engine batches across calls."""


@dataclass(frozen=True)
class GatewaySettings:
    """Settings of a gateway and one base model. With several, keys, limits and filters are equal in all."""

    model: str
    """The base model's name in requests."""
    max_length: int
    """The engine's maximum sequence length, prompt plus completion, in tokens."""
    keys: tuple[ApiKey, ...] = ()
    """Accepted API keys. Those from `read_keys` are reloaded from their file, and those from `check_access` also name
    the endpoint's keys in the store. Without either, no key is required."""
    limits: HttpLimits = field(default_factory=HttpLimits)
    filters: tuple[TextFilter, ...] = ()
    aliases: Callable[[], Mapping[str, tuple[str, str]]] = dict
    """Accepted but unlisted adapter names: `NAME@STAGE` -> name and stage."""
    sends_request_id: bool = True
    """Whether responses carry `x-request-id`; off if a proxy in front adds it."""
    tokenizers: Mapping[str, PreTrainedTokenizerBase] = field(default_factory=dict)
    """Tokenizers of adapters with their own chat template, by name."""
    page: bool = True
    """Whether to serve the chat page at `/` and its `/load` route."""
    max_concurrent_completions: int = 32
    """Concurrent completions per request."""
    separate_reasoning: bool = False
    supports_images: bool = True
    """Whether the engine takes images, given a model that does."""
    allowed_image_hosts: tuple[str, ...] = ()
    pooling: PoolingSpec | None = None
    """The pooling of an embedder or a reranker; None for a language model."""
    versions: tuple[str, ...] = ()
    """What may follow `@` in its name: the version that is served, and the stage from which that was taken."""
    merged_versions: Mapping[str, str] = field(default_factory=dict)
    """The version of each merged model, by its name."""
    stream_interval_s: float = 0.0
    """Time for which the tokens of a stream may be held back, to be sent together."""
    sheds_load: bool = False
    """Whether a gateway that falls behind responds with 429. Batch inference would rather wait."""
    max_wait_s: float = math.inf
    """The expected wait above which an embedding request that would be joined with others is refused."""
    max_joined: int | None = None
    """The most such requests that may be unanswered. None: no limit."""
    sampling_defaults: SamplingDefaults = field(default_factory=dict)
    """The base model's values for the sampling parameters that a request omits."""
    generation_config: GenerationConfigUse = "auto"
    request_defaults: RequestDefaults = NO_OVERRIDES

    @property
    def call_defaults(self) -> CallDefaults:
        return CallDefaults(self.sampling_defaults, self.generation_config, self.request_defaults)

    @property
    def max_inputs_per_call(self) -> int:
        """The texts or pairs in one call to a replica of an embedder or a reranker."""
        return min(self.max_concurrent_completions, MAX_INPUTS_PER_CALL)
