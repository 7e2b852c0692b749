"""HTTP and autoscaling settings of an endpoint."""

from __future__ import annotations

import re
from typing import Annotated, Literal

from pydantic import Field, field_validator, model_validator

from lmray.config.annotations import HoldsPath
from lmray.config.base import Config

Seconds = Annotated[float, Field(gt=0)]
GenerationConfigUse = Literal["auto", "ignore"]
_HOST = re.compile(r"([\w.-]+|\[[0-9a-fA-F:]+\])(:\d{1,5})?", re.ASCII)
_ROUTE_PREFIX = re.compile(r"/|(/[A-Za-z0-9][\w.-]*)+", re.ASCII)
ROUTE_SEGMENTS = ("admin", "console", "health", "load", "metrics", "openapi.json", "ready", "v1")
"""The first segments of an endpoint's own routes."""


class HttpLimits(Config):
    max_body_bytes: Annotated[int, Field(ge=1)] = 2**20
    """Maximum size of a request's body. The `data:` URLs of images do not count."""
    max_messages: Annotated[int, Field(ge=1)] = 2000
    """Maximum number of messages in a conversation."""
    max_parts: Annotated[int, Field(ge=1)] = 2000
    """Maximum number of content parts and tool calls in a conversation."""
    body_timeout_s: Seconds = 30.0
    """Timeout for receiving a request's body."""
    answer_timeout_s: Seconds = 600.0
    """Timeout from a request to its last token. One that waits for a model's first replica also gets the time that
    a start may take. A draining replica gets as long to finish its requests."""
    send_timeout_s: Seconds = 60.0
    """Timeout for a client to read a streamed chunk; a slower client is disconnected. A rolling update does not change
    it."""
    max_images: Annotated[int, Field(ge=0)] = 16
    """Maximum number of images in a conversation. 0: text only."""
    max_image_bytes: Annotated[int, Field(ge=1)] = 20 * 2**20
    """Maximum size of all image files of a conversation together."""
    max_image_pixels: Annotated[int, Field(ge=1)] = 25_000_000
    """Maximum width times height of one image."""
    image_timeout_s: Seconds = 10.0
    """Timeout for downloading one image from `http.allowed_image_hosts`."""
    max_inputs: Annotated[int, Field(ge=1)] = 2048
    """Maximum number of texts in a request to an embedder, or of documents in one to a reranker."""
    over_long: Literal["error", "truncate"] = "error"
    """What becomes of such a text if it exceeds the model's length, and the request does not ask for truncation."""


def _check_replica_bounds(min_replicas: int, max_replicas: int) -> None:
    if min_replicas > max_replicas:
        raise ValueError(f"min_replicas {min_replicas} is above max_replicas {max_replicas}")


class Gateways(Config):
    """The processes that check keys, tokenize and stream. They scale at the pace of the job's `autoscaling.preset`."""

    min_replicas: Annotated[int, Field(ge=1)] = 1
    """Minimum number of gateways."""
    max_replicas: Annotated[int | None, Field(ge=1)] = None
    """Maximum number of gateways. Empty: on a cluster, two for each replica that the models may have, and fewer if they
    must run on the head; without a cluster, `min_replicas`."""
    target_ongoing_requests: Annotated[int, Field(ge=1)] = 200
    """Concurrent requests per gateway above which another is started. So is one when they use 0.6 of a core each."""
    cpus_per_replica: Annotated[int, Field(ge=0)] = 0
    """Cores that a gateway reserves; it uses about one. With this or `label_selector`, gateways may run on any node,
    which then needs the keys files too."""
    label_selector: dict[str, str] = Field(default_factory=dict)
    """Labels that a gateway's node must have, as in `resources.label_selector`."""

    @property
    def selects_nodes(self) -> bool:
        """Whether the job places its gateways itself."""
        return bool(self.cpus_per_replica or self.label_selector)

    @model_validator(mode="after")
    def _check_order(self):
        if self.max_replicas is not None:
            _check_replica_bounds(self.min_replicas, self.max_replicas)
        return self


class RequestDefaults(Config):
    """What a request gets for the fields that it omits. These values apply to every model of the job."""

    from_version: bool = True
    """Use the system message and the decoding that each trained version records. False: no system message, and the
    sampling parameters of `generation_config`."""
    system_message: str | None = None
    """The system message of a conversation that has none. `""`: no system message. Empty: the version's."""
    temperature: Annotated[float | None, Field(ge=0.0, le=2.0)] = None
    """Sampling temperature; 0 is greedy. Empty: the version's, or else that of `generation_config`."""
    top_p: Annotated[float | None, Field(gt=0.0, le=1.0)] = None
    """The probability mass of nucleus sampling. Empty: that of `generation_config`."""
    repetition_penalty: Annotated[float | None, Field(ge=0.1, le=2.0)] = None
    """Penalty of repeated tokens; 1 is none. Empty: the version's, or else that of `generation_config`."""

    @property
    def sampling(self) -> dict[str, float]:
        """The sampling parameters that are set."""
        values = {"temperature": self.temperature, "top_p": self.top_p, "repetition_penalty": self.repetition_penalty}
        return {name: value for name, value in values.items() if value is not None}


NO_OVERRIDES = RequestDefaults()


class Http(Config):
    host: str = "127.0.0.1"
    """The address to listen on. `0.0.0.0` accepts requests from other machines."""
    port: Annotated[int, Field(ge=1, le=65535)] = 8000
    """All endpoints of a cluster share one `host` and `port`."""
    route_prefix: str = "/"
    """The path below which the endpoint's routes are, such as `/team-a`. Each endpoint of a cluster has its own."""
    gateways: Gateways = Gateways()
    """Number and placement of the processes that check keys, tokenize and stream."""
    require_api_key: bool | None = None
    """Which routes need a key while the endpoint has none from `lmray keys create` or `api_keys_file`. Empty: those
    that read users' files or change something, but not inference. True: all. False: none."""
    api_keys_file: Annotated[str | None, HoldsPath()] = None
    """File with one API key per line, or YAML with key hashes, permissions and rate limits, beside the keys of
    `lmray keys`. It may not be in a folder that Ray uploads."""
    admin_keys_file: Annotated[str | None, HoldsPath()] = None
    """File with keys for `/admin`, in the same format. Without any admin key, `/admin` is disabled."""
    page: bool = True
    """Serve a web page at `/` to chat with the models and see the load."""
    separate_reasoning: bool = True
    """Return a model's reasoning as `reasoning_content`, apart from `content`. False: both are in `content`."""
    generation_config: GenerationConfigUse = "auto"
    """The defaults of sampling parameters that a request omits. `auto`: the decoding that a version records, or
    else those in the base model's `generation_config.json`. `ignore`: OpenAI's, such as a `temperature` of 1."""
    limits: HttpLimits = HttpLimits()
    """Size limits and timeouts of each request."""
    stream_interval_s: Annotated[float, Field(ge=0.0, le=10.0)] = 0.1
    """Interval at which streamed tokens are coalesced; the first token is sent at once. Each message between the
    endpoint's processes costs 2 to 3 ms of CPU time. 0: token by token."""
    allowed_image_hosts: tuple[str, ...] = ()
    """Hosts from which the endpoint downloads `image_url`s, each exactly `HOST` or `HOST:PORT`; redirects are not
    followed. Empty: only `data:` URLs."""
    defaults: RequestDefaults = NO_OVERRIDES
    """Overrides or turns off the system message and the decoding that a request gets from its version."""
    refuse_when_starved: bool = True
    """Answer 503 with `Retry-After` while a model has no replica, nothing on the cluster can give way to one, and no
    node will come. False: its requests wait."""

    @field_validator("route_prefix")
    @classmethod
    def _check_route_prefix(cls, prefix: str):
        if not _ROUTE_PREFIX.fullmatch(prefix):
            hint = "begin with `/`, end without one, and use ASCII letters, digits, `.`, `_` and `-`, as in `/team-a`"
            raise ValueError(f"`{prefix}` is not a route prefix; hint: {hint}")
        if reserved := [segment for segment in prefix.split("/") if segment in ROUTE_SEGMENTS]:
            hint = f"avoid {', '.join(ROUTE_SEGMENTS)}"
            raise ValueError(f"`{prefix}` could hide another endpoint's route `/{reserved[0]}`; hint: {hint}")
        return prefix

    @field_validator("allowed_image_hosts")
    @classmethod
    def _check_hosts(cls, hosts: tuple[str, ...]):
        if (invalid := next((host for host in hosts if not _HOST.fullmatch(host)), None)) is not None:
            raise ValueError(
                f"`{invalid}` is not a host; hint: no scheme, path or wildcard, as in `images.example.com`"
            )
        return hosts


class Autoscaling(Config):
    preset: Literal["cheap", "balanced", "fast"] = "balanced"
    """How fast replicas scale up and down."""
    min_replicas: Annotated[int, Field(ge=0)] = 1
    """0: scale to zero when idle; the next request waits for a replica to start."""
    max_replicas: Annotated[int, Field(ge=1)] = 1
    """Maximum number of replicas. If it equals `min_replicas`, the endpoint does not autoscale."""
    target_ttft_s: Seconds | None = None
    """How long a request may wait for its first token, not counting the prefill of its own prompt. A longer wait adds
    replicas, and a much longer one is refused with a 429. None: that of the preset."""

    @model_validator(mode="after")
    def _check_order(self):
        _check_replica_bounds(self.min_replicas, self.max_replicas)
        return self
