"""The engine interface: asynchronous, token ids in and out. Chat templates, stop strings and API keys live above it.

`EngineConfig.start` creates an engine, which owns one base model and any number of adapters.
"""

from __future__ import annotations

import zlib
from abc import abstractmethod
from collections.abc import AsyncGenerator, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, Protocol

from pydantic import Field

from lmray.config import ComponentConfig
from lmray.errors import ArtifactError, CapacityError, ConfigError, ContextLengthError, DataError, did_you_mean
from lmray.models.pooling.encoder import EncodedInput
from lmray.models.pooling.spec import PoolingTask, get_pooling_task, read_pooling_spec
from lmray.models.rope import get_max_positions
from lmray.models.spec import ModelSpec
from lmray.models.vision.image import Image

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedTokenizerBase

    from lmray.models.types import HFModel

FinishReason = Literal["stop", "length"]
MIN_TEMPERATURE = 1e-4
"""Below this, sampling is effectively greedy and the scaled logits overflow."""
REPETITION_PENALTIES = (0.01, 100.0)
"""Outside this range, penalized logits overflow."""
MAX_LOGPROB_TOKEN_IDS = 256
LOOPBACK = "127.0.0.1"
MAX_GPU_UTILIZATION = 0.92
"""The part of its GPU memory that an engine with a memory limit may fill; the rest is for CUDA and NCCL."""


@dataclass(frozen=True)
class SamplingParams:
    """Sampling parameters. Effectively greedy settings become greedy. Raises DataError for a value out of range, and
    for fields that contradict each other."""

    max_tokens: int
    """0: prefill only, no token is sampled."""
    temperature: float = 0.0
    """0, or anything below `MIN_TEMPERATURE`, is greedy."""
    top_p: float = 1.0
    """0 is greedy."""
    top_k: int = 0
    """0: no limit."""
    min_p: float = 0.0
    """Minimum probability of a token, relative to that of the most likely token."""
    seed: int | None = None
    """Equal seeds give equal samples. None: a random seed."""
    repetition_penalty: float = 1.0
    """Divides positive logits and multiplies negative logits of the tokens in the prompt and the completion."""
    frequency_penalty: float = 0.0
    """Subtracted from a token's logit for each occurrence in the completion."""
    presence_penalty: float = 0.0
    """Subtracted once from the logit of each token in the completion."""
    logit_bias: tuple[tuple[int, float], ...] = ()
    """Pairs of a token id and the bias added to its logit."""
    logprobs: int | None = None
    """Number of top tokens returned with each token's log-probability. None: no log-probabilities."""
    prompt_logprobs: int | None = None
    """Like `logprobs`, for the prompt's tokens."""
    grammar: str | None = None
    """Structured output: a serialized `llguidance` grammar that the completion must match."""
    logprob_token_ids: tuple[int, ...] = ()
    """The tokens whose log-probabilities each sampled position has in `top`, in place of the most likely ones. Their
    number, at most `MAX_LOGPROB_TOKEN_IDS` and without repetitions, replaces `logprobs`."""
    stop_token_ids: tuple[int, ...] = ()
    """Tokens that end the completion as the model's own stop tokens do, even with `ignore_eos`."""
    min_tokens: int = 0
    """Number of tokens before which no stop token is sampled, neither the model's nor one of `stop_token_ids`."""
    ignore_eos: bool = False
    """Whether the model's own stop tokens are tokens like any other."""
    allowed_token_ids: tuple[int, ...] = ()
    """The only tokens that may be sampled; stop tokens too have to be among them. Empty: all."""

    def __post_init__(self) -> None:
        if 0.0 < self.temperature < MIN_TEMPERATURE or self.top_p == 0.0:
            object.__setattr__(self, "temperature", 0.0)
            object.__setattr__(self, "top_p", self.top_p or 1.0)
        if self.logprob_token_ids:
            self._normalize_logprob_token_ids()
        low, high = REPETITION_PENALTIES
        ranges = {
            "max_tokens": (self.max_tokens >= 0, "0 or more"),
            "temperature": (0.0 <= self.temperature < float("inf"), "0 or more"),
            "top_p": (0.0 <= self.top_p <= 1.0, "0 to 1"),
            "top_k": (self.top_k >= 0, "0 (no limit) or more"),
            "min_p": (0.0 <= self.min_p <= 1.0, "0 to 1"),
            "repetition_penalty": (low <= self.repetition_penalty <= high, f"{low:g} to {high:g}; 1 changes nothing"),
            "frequency_penalty": (abs(self.frequency_penalty) < float("inf"), "a finite number"),
            "presence_penalty": (abs(self.presence_penalty) < float("inf"), "a finite number"),
            "logprobs": ((self.logprobs or 0) >= 0, "0 or more"),
            "prompt_logprobs": ((self.prompt_logprobs or 0) >= 0, "0 or more"),
            "min_tokens": (0 <= self.min_tokens <= self.max_tokens, "0 to `max_tokens`"),
        }
        for name, (is_valid, allowed) in ranges.items():
            if not is_valid:
                raise DataError(name, f"is {getattr(self, name)}", allowed=allowed)
        if self.grammar is not None:
            self._check_grammar_can_end()

    @classmethod
    def for_scoring(cls, prompt_ids: Sequence[int], max_tokens: int, temperature: float) -> SamplingParams:
        """The parameters of a completion that is scored. The seed follows from the prompt, so that the score depends
        neither on the batch nor on the number of workers."""
        seed = zlib.crc32(repr(tuple(prompt_ids)).encode()) if temperature else None
        return cls(max_tokens, temperature=temperature, seed=seed)

    def _normalize_logprob_token_ids(self) -> None:
        token_ids = tuple(dict.fromkeys(self.logprob_token_ids))
        if len(token_ids) > MAX_LOGPROB_TOKEN_IDS:
            raise DataError("logprob_token_ids", f"has {len(token_ids)} ids", allowed=f"up to {MAX_LOGPROB_TOKEN_IDS}")
        object.__setattr__(self, "logprob_token_ids", token_ids)
        object.__setattr__(self, "logprobs", len(token_ids))

    def _check_grammar_can_end(self) -> None:
        """A second rule about what comes next could leave a grammar no token, or no end."""
        for name in ("min_tokens", "ignore_eos", "allowed_token_ids"):
            if getattr(self, name):
                problem = "cannot be combined with structured output, such as a JSON schema or a forced tool call"
                raise DataError(name, problem, hint=f"remove `{name}`")

    def get_stop_token_ids(self, model_stops: frozenset[int]) -> frozenset[int]:
        """The tokens that end the completion, given the model's own stop tokens."""
        if self.ignore_eos:
            return frozenset(self.stop_token_ids)
        return model_stops.union(self.stop_token_ids) if self.stop_token_ids else model_stops

    def get_early_banned_ids(self, model_stops: frozenset[int]) -> frozenset[int]:
        """The tokens that `min_tokens` holds back: as in vLLM, the model's stop tokens even with `ignore_eos`. Raises
        DataError if no other token is allowed."""
        banned = model_stops.union(self.stop_token_ids)
        if self.allowed_token_ids and banned.issuperset(self.allowed_token_ids):
            problem = f"has only stop tokens, which `min_tokens` of {self.min_tokens} forbids"
            raise DataError("allowed_token_ids", problem, hint="allow another token, or remove `min_tokens`")
        return banned


@dataclass(frozen=True)
class PoolingInputs:
    """The texts or pairs whose tokens follow each other in a request's `prompt_ids`."""

    lengths: tuple[tuple[int, int], ...]
    """The lengths of each text or pair: the number of all its tokens, and of those of type 0."""
    pairs: tuple[tuple[str, str], ...] = ()
    """A reranker's queries and documents, for a server that takes no token types."""


@dataclass(frozen=True)
class Request:
    """A request for one completion; with `pooling`, for the outputs of an embedder or a reranker."""

    id: str
    prompt_ids: tuple[int, ...]
    sampling: SamplingParams
    adapter: str | None = None
    """Handle of a loaded adapter; None for the base model."""
    cache_salt: str = ""
    """Only requests with the same salt, such as those of one tenant, share the prefix cache."""
    images: tuple[Image, ...] = ()
    """The prompt's images, in the order of their tokens in `prompt_ids`."""
    pooling: PoolingInputs | None = None
    stream_interval_s: float = 0.0
    """Time for which an engine may hold back the tokens after the first, to send them together. Infinite if the caller
    needs none of them before the last."""
    first_token_hold_s: float = 0.0
    """Time for which a replica may hold back the first token, to send a short completion whole. No engine does."""
    session: str = ""
    """Names the conversation, whose requests go to one replica. Empty: the prompt's prefix names it."""
    is_background: bool = False
    """Whether the endpoint itself asks, as to score a drift sample. Autoscaling does not count such a request."""
    num_joined: int = 1
    """The clients' requests that a gateway joined into this one. Autoscaling counts each of them."""
    traceparent: str = ""
    """The W3C trace context, which an engine behind HTTP sends on as the header `traceparent`. Empty: no trace."""
    is_streamed: bool = True
    """False: an engine behind HTTP may fetch all tokens in one response, which costs far less than an event each."""


@dataclass(frozen=True)
class TokenLogprob:
    """A token's log-probability under the raw distribution: before temperature, penalties, bias and grammar."""

    token_id: int
    logprob: float
    top: tuple[tuple[int, float], ...] = ()
    """The top tokens at this position and their log-probabilities, most likely first. With `logprob_token_ids`,
    exactly those tokens."""


@dataclass(frozen=True)
class TokenEvent:
    """One generated token; from a replica, also the tokens before it in `earlier_ids`. A request's last event has a
    `finish_reason`, and no token if it was a stop token."""

    request_id: str
    token_id: int | None
    finish_reason: FinishReason | None = None
    logprob: TokenLogprob | None = None
    """Set if requested, also for a stop token."""
    prompt_logprobs: tuple[TokenLogprob | None, ...] | None = None
    """The log-probability of each prompt token, None for the first. Only on the first event, if requested."""
    prefill_s: float | None = field(default=None, compare=False)
    """The time since prefill began. Only on the first event."""
    inter_token_s: float | None = field(default=None, compare=False)
    """The mean inter-token latency of the tokens that left the replica together, if a replica sets it."""
    version: str | None = field(default=None, compare=False)
    """The replica's model, as an artifact's `NAME@VERSION`. Only on the first event, if a replica sets it."""
    outputs: bytes = b""
    """Each input's embedding or logit, as float32, on the only event of a request with `pooling`."""
    earlier_ids: tuple[int, ...] = ()
    """The tokens between the previous event and `token_id`. An engine's events have none: only a replica joins them."""
    held_s: float = field(default=0.0, compare=False)
    """The time for which a replica held back the first token. Only on the first event."""
    num_cached_tokens: int = field(default=0, compare=False)
    """The prompt's tokens that came from the prefix cache. On the first event of `native` and `llama_cpp`, and on the
    last of `vllm` and `openai`: take the maximum over a request's events."""

    @property
    def token_ids(self) -> tuple[int, ...]:
        """All its tokens, in order."""
        if self.token_id is None:
            return self.earlier_ids
        return (*self.earlier_ids, self.token_id)

    @property
    def num_tokens(self) -> int:
        """What it adds to a completion's usage, where a stop token counts too."""
        return len(self.earlier_ids) + (self.token_id is not None or self.finish_reason == "stop")


SamplingInput = tuple[tuple[int, ...], SamplingParams] | tuple[tuple[int, ...], SamplingParams, tuple[Image, ...]]
"""A prompt and its sampling parameters, then its images if it has any."""


@dataclass(frozen=True)
class SampledCompletion:
    """One completion."""

    token_ids: tuple[int, ...]
    """The generated tokens, without the stop token."""
    logprobs: tuple[TokenLogprob, ...]
    """If requested: one per sampled token, including the stop token."""


@dataclass(frozen=True)
class Capabilities:
    """An engine's limits and features, for routing."""

    max_batch_size: int
    max_adapters: int
    max_length: int
    """Maximum tokens per sequence, prompt and completion together."""
    vocab_size: int
    supports_structured_output: bool = False
    exact_tokens: bool = True
    """Whether the tokens are those that the model sampled. Otherwise the text is exact, but token counts may differ and
    there are no log-probabilities."""
    supports_images: bool = False
    """Whether requests may have images."""


@dataclass(frozen=True)
class WeightFormat:
    """The format of an engine that converts the model, whatever `model.dtype` resolves to."""

    name: str
    reason: str
    bits_per_weight: float
    cache_item_bytes: int


@dataclass(frozen=True)
class Placement:
    """Where an engine that starts its own processes may run."""

    num_gpus: float = 0
    """The GPUs of this node that are reserved for it alone, or a fraction of one. 0: it shares the visible ones."""
    device: str | None = None
    """The engine's one GPU, such as `cuda:3`, if the other visible ones belong to other workers."""
    node_rank: int = 0
    host_ip: str = LOOPBACK
    """This node's address, for the engine's other nodes."""
    master_addr: str = LOOPBACK
    master_port: int = 0
    """The port at `master_addr` where the nodes meet; 0 if there is only one."""


class Engine(Protocol):
    """A running engine. All methods are called on one event loop; the work happens elsewhere."""

    capabilities: Capabilities

    def submit(self, request: Request) -> AsyncGenerator[TokenEvent, None]:
        """Queue `request` and stream its tokens. Closing the generator early aborts the request. Raises
        ContextLengthError for a prompt that is too long, DataError for one that does not match its images and for a
        sampling parameter that the engine cannot apply, ArtifactError for an unknown adapter, and LmrayError if the
        engine fails."""
        ...

    async def add_adapter(self, handle: str, folder: Path) -> None:
        """Load a PEFT folder as `handle`. Raises ArtifactError unless it is a matching safetensors adapter, and
        CapacityError beyond `max_adapters`."""
        ...

    async def remove_adapter(self, handle: str) -> None:
        """Reject new requests for `handle` immediately, and unload it after its last request finishes."""
        ...

    def stats(self) -> dict[str, Any]:
        """JSON-serializable statistics, including `waiting`, `running`, `adapters` (handles), `generated_tokens`,
        `failure` (why the engine stopped, or None) and `forward` (what runs the model, and why)."""
        ...

    async def close(self) -> None:
        """Abort all requests and stop the engine's threads."""
        ...


DEFAULT_MAX_LENGTH = 2048


class EngineLaunch(Protocol):
    """An engine in another process, ready to start. It is unpickled and started without torch."""

    @property
    def needs_tokenizer(self) -> bool: ...

    def start(self, tokenizer: PreTrainedTokenizerBase | None = None) -> Engine:
        """Blocks until the engine is ready, and raises as `EngineConfig.start`."""
        ...


class EngineConfig(ComponentConfig):
    """Base class of the engine configs."""

    max_batch_size: Annotated[int, Field(ge=1)] = 32
    """Maximum number of sequences in a batch (vLLM's `max_num_seqs`). Further requests wait."""
    max_adapters: Annotated[int, Field(ge=0)] = 16
    """Maximum number of adapters loaded at once (multi-LoRA serving). 0: base model only."""
    max_length: Annotated[int, Field(ge=16)] = DEFAULT_MAX_LENGTH
    """Maximum tokens per sequence, prompt and completion together (vLLM's `max_model_len`); at least 16. The default
    is capped at the model's context length. In batch inference, it grows to hold the longest prompt."""
    spans_gpus: ClassVar[bool] = False
    """Whether one replica splits the model across all its GPUs."""
    limits_gpu_memory: ClassVar[bool] = False
    """Whether it stays within a fraction of a GPU, and fills whole ones with its KV cache."""
    needs_weights: ClassVar[bool] = True
    """Whether `start` needs loaded weights. Otherwise the model runs elsewhere, from `model.name_or_path`."""
    loads_job_model: ClassVar[bool] = True
    """Whether the engine loads the job's model, rather than calling a server that already has one."""

    excluded_from_run_key: ClassVar[frozenset[str]] = frozenset({"max_batch_size", "max_adapters"})
    """Fields that do not affect completions, such as those for speed, location and timeouts."""

    @property
    def supports_structured_output(self) -> bool:
        """Whether the engine supports structured output at all; the tokenizer may still prevent it."""
        return True

    @property
    def supports_images(self) -> bool:
        """Whether the engine, as configured, takes images at all; the model may still prevent it."""
        return True

    @property
    def supports_logprobs(self) -> bool:
        """Whether the engine, as configured, returns log-probabilities."""
        return True

    @property
    def num_nodes(self) -> int:
        """Nodes that one replica spans."""
        return 1

    @property
    def lora_rank_limit(self) -> int | None:
        """The highest rank of an adapter that it can load, if it has a limit of its own."""
        return None

    @property
    def weight_format(self) -> WeightFormat | None:
        """The format of the engine's weights; None if it computes in the model's dtype."""
        return None

    @property
    def draft(self) -> str | None:
        """The draft model, in the format of `model.source`, if there is one."""
        return None

    def with_draft(self, folder: Path) -> EngineConfig:
        """A copy whose draft model is the local `folder`, as `check` and `start` require."""
        return self

    def fit_to(self, model: HFModel) -> EngineConfig:
        """This config, with a default `max_length` cut down to the context of `model`. A stored job has the default as
        a number, so that number counts as unset."""
        limit = get_context_length(model)
        if self.max_length != DEFAULT_MAX_LENGTH or limit is None or limit >= self.max_length:
            return self
        return self.model_copy(update={"max_length": limit})

    def choose_pooling(self, folder: Path, source: str) -> PoolingTask | None:
        """The task for which it runs the model `source` in `folder`; None: it generates. Raises ArtifactError."""
        return None

    def fingerprint(self) -> str:
        """Fingerprint of what a running engine reads from outside its fields, such as a key file."""
        return ""

    def choose_gpu_dtype(self, dtype: str, config: PreTrainedConfig) -> tuple[str, str]:
        """The compute dtype on GPUs for a requested `dtype`, and the reason if it differs. `config` is the model's."""
        return dtype, ""

    def count_gpus(self, available: int, config: PreTrainedConfig) -> int:
        """Number of GPUs that the model is split across, given those `available` on each of a replica's nodes. Raises
        ConfigError if it cannot be split."""
        return 1

    def check_installed(self) -> None:
        """Raise CapacityError if this node lacks the engine's program, and ConfigError for an unsupported version."""

    def check_spec(self, model: ModelSpec) -> None:
        """Raise ValueError for model options that this engine does not support."""
        for name in ("quantization", "rope_scaling"):
            if getattr(model, name) and not self.needs_weights:
                raise ValueError(
                    f"`model.{name}` needs local weights, and engine `{self.name}` loads none; "
                    "hint: configure it on the server, or use `engine: {name: native}`"
                )

    @abstractmethod
    def check(self, model: HFModel, adapters: Mapping[str, Path]) -> None:
        """Raise ConfigError for a model, and ArtifactError for a PEFT folder, that this engine cannot run. `model` may
        be on the `meta` device, so that a job can be checked before anything is loaded."""
        raise NotImplementedError

    @abstractmethod
    def start(
        self,
        model: HFModel,
        *,
        stop_token_ids: tuple[int, ...],
        threads: int,
        tokenizer: PreTrainedTokenizerBase | None = None,
    ) -> Engine:
        """Start an engine on a loaded `transformers` causal model, with or without PEFT adapters. The engine takes the
        model over: its weights may move, and nothing else can run it afterwards. `tokenizer` is needed for structured
        output and by engines that receive text."""
        raise NotImplementedError

    def start_on(
        self,
        placement: Placement,
        model: HFModel,
        *,
        stop_token_ids: tuple[int, ...],
        threads: int,
        tokenizer: PreTrainedTokenizerBase | None = None,
    ) -> Engine:
        """`start` within `placement`, which matters only to an engine that does not run on the model's device."""
        return self.start(model, stop_token_ids=stop_token_ids, threads=threads, tokenizer=tokenizer)

    def prepare_launch(
        self, placement: Placement, model: HFModel, *, stop_token_ids: tuple[int, ...], threads: int
    ) -> EngineLaunch:
        """The part of `start_on` that needs torch. Only the built-in engines without `needs_weights` have it."""
        raise NotImplementedError

    def check_outside_endpoint(self) -> None:
        """Raise ValueError if only an endpoint can use this engine."""

    def check_resources(self, gpus_per_worker: float, *, is_endpoint: bool = False) -> None:
        """Raise ValueError for a fraction of a GPU that the engine would exceed, or nodes that it would not get."""
        if self.num_nodes > 1 and not is_endpoint:
            hint = "serve the model, and call it with the engine `openai`"
            raise ValueError(f"the engine has {self.num_nodes} nodes, which only an endpoint can give it; hint: {hint}")
        if 0 < gpus_per_worker < 1 and not self.limits_gpu_memory:
            found = f"`resources.gpus_per_worker` is {gpus_per_worker}: engine `{self.name}` needs whole GPUs"
            raise ValueError(f"{found}; hint: `gpus_per_worker: 1`, or `engine: vllm`")


def get_model_folder(model: HFModel) -> Path:
    """The folder from which `model` was loaded."""
    assert model.name_or_path is not None
    return Path(model.name_or_path)


def get_vocab_size(model: HFModel) -> int:
    """The number of rows in the input embeddings of `model`, which needs no weights."""
    import torch

    weight = model.get_input_embeddings().weight
    assert isinstance(weight, torch.Tensor)
    return int(weight.shape[0])


def get_context_length(model: HFModel) -> int | None:
    task = get_pooling_task(model.config)
    return read_pooling_spec(get_model_folder(model), task).max_length if task else get_max_positions(model.config)


def check_length(model: HFModel, max_length: int) -> None:
    """Raise ConfigError if `max_length` exceeds the model's context length."""
    limit = get_context_length(model)
    if limit is not None and limit < max_length:
        problem = f"{max_length} tokens exceed the context length of {type(model).__name__}"
        raise ConfigError("engine.max_length", problem, allowed=f"up to {limit}", hint=f"set it to {limit} or less")


def check_lora_rank(where: str, config: Mapping[str, Any], limit: int | None) -> None:
    """Raise ArtifactError if a layer's rank in the PEFT `config` exceeds the engine's `limit`."""
    rank = max([config.get("r", 0), *(config.get("rank_pattern") or {}).values()])
    if limit is not None and rank > limit:
        hint = f"set `engine.max_lora_rank` to {rank} or the next allowed value"
        raise ArtifactError(where, f"has rank {rank}", allowed=f"up to {limit}", hint=hint)


def check_can_add_adapter(handle: str, taken: Collection[str], max_adapters: int) -> None:
    """Raise ArtifactError if the handle is in use, and CapacityError if no further adapter fits."""
    where = f"adapter `{handle}`"
    if handle in taken:
        raise ArtifactError(where, "is already loaded", hint="remove it first, or use another handle")
    if len(taken) >= max_adapters:
        problem = f"{max_adapters} adapters are already loaded"
        raise CapacityError(where, problem, hint="raise `engine.max_adapters`")


def check_adapter_loaded(handle: str, loaded: Collection[str]) -> None:
    """Raise ArtifactError unless `handle` is in `loaded`."""
    if handle not in loaded:
        allowed = ", ".join(sorted(loaded)) or "none is loaded"
        raise ArtifactError(f"adapter `{handle}`", "is not loaded", allowed=allowed, hint=did_you_mean(handle, loaded))


def check_request(
    request: Request, capabilities: Capabilities, adapters: Collection[str], *, running: Collection[str] = ()
) -> None:
    """Raise DataError or ArtifactError for a request that the engine cannot run. `running` holds active request ids."""
    where = f"request {request.id}"
    num_tokens = len(request.prompt_ids)
    if request.id in running:
        raise DataError(where, "is already running", hint="give every request its own id")
    if request.adapter is not None and request.adapter not in adapters:
        allowed = ", ".join(sorted(adapters)) or "only the base model"
        hint = did_you_mean(request.adapter, adapters)
        raise ArtifactError(where, f"unknown adapter `{request.adapter}`", allowed=allowed, hint=hint)
    if num_tokens == 0:
        raise DataError(where, "the prompt is empty")
    if request.images and not capabilities.supports_images:
        hint = "use a vision-language model, such as `HuggingFaceTB/SmolVLM-256M-Instruct`"
        if not capabilities.exact_tokens:
            hint = "images need a vLLM server and `engine.tokens: ids`"
            raise DataError(where, "has an image, but this engine takes only text", hint=hint)
        raise DataError(where, "has an image, but the model takes only text", hint=hint)
    if num_tokens >= capabilities.max_length + (request.sampling.max_tokens == 0):
        allowed = f"up to {capabilities.max_length - 1}, so that a completion of one token fits"
        hint = "shorten the prompt, or raise `engine.max_length`"
        raise ContextLengthError(where, f"the prompt has {num_tokens} tokens", allowed=allowed, hint=hint)
    _check_token_ids(request, capabilities.vocab_size)
    if request.sampling.grammar is not None and not capabilities.supports_structured_output:
        hint = "engine `native` does, given `lmray[guided]` on its node and a model with a fast tokenizer"
        raise DataError(where, "this engine does not support structured output", hint=hint)


def _check_token_ids(request: Request, vocab_size: int) -> None:
    sampling = request.sampling
    sources = {
        "the prompt": request.prompt_ids,
        "`logit_bias`": [token for token, _ in sampling.logit_bias],
        "`logprob_token_ids`": sampling.logprob_token_ids,
        "`stop_token_ids`": sampling.stop_token_ids,
        "`allowed_token_ids`": sampling.allowed_token_ids,
    }
    for source, token_ids in sources.items():
        if token_ids and not 0 <= min(token_ids) <= max(token_ids) < vocab_size:
            invalid = next(token for token in token_ids if not 0 <= token < vocab_size)
            problem = f"token id {invalid} is outside the vocabulary, in {source}"
            raise DataError(f"request {request.id}", problem, allowed=f"0 to {vocab_size - 1}")


def check_pooling_request(request: Request, capabilities: Capabilities) -> list[EncodedInput]:
    """The inputs of `request`. Raises DataError unless an embedder or a reranker can run them."""
    where = f"request {request.id}"
    inputs = []
    start = 0
    if request.pooling is None:
        raise DataError(where, "asks for a completion, and the model generates no text")
    for length, first_length in request.pooling.lengths:
        if not 0 < length <= capabilities.max_length:
            error_class = ContextLengthError if length > 0 else DataError
            raise error_class(where, f"has an input of {length} tokens", allowed=f"1 to {capabilities.max_length}")
        inputs.append(EncodedInput(list(request.prompt_ids[start : start + length]), first_length, length))
        start += length
    if not 0 <= min(request.prompt_ids) <= max(request.prompt_ids) < capabilities.vocab_size:
        raise DataError(where, "has a token id outside the vocabulary", allowed=f"0 to {capabilities.vocab_size - 1}")
    return inputs
