"""The settings of a judge, and of a chat server."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Literal
from urllib.parse import urlsplit

from pydantic import Field, JsonValue, field_validator, model_validator

from lmray.component_types import ENGINES
from lmray.config import Component, Config, HoldsPath, OmitFromRunKey
from lmray.inference.engines.base import EngineConfig
from lmray.models.spec import MODEL_PATH, ModelSpec


class ChatServer(Config):
    """An OpenAI-compatible server, called through `/chat/completions`."""

    url: str
    """Base URL, such as `https://api.openai.com/v1`. Without a path, `/v1` is added."""
    api_key_file: Annotated[str | None, HoldsPath(), OmitFromRunKey()] = None
    """File with the API key, present on every worker. Default: no key."""
    timeout_s: Annotated[float, Field(gt=0.0), OmitFromRunKey()] = 120.0
    """Maximum seconds without data from the server."""
    max_concurrency: Annotated[int, Field(ge=1), OmitFromRunKey()] = 8
    """Maximum concurrent requests of a worker."""
    extra_body: dict[str, JsonValue] = Field(default_factory=dict)
    """Further fields of every request, such as `{reasoning_effort: low}`. `null` removes one."""
    headers_file: Annotated[str | None, HoldsPath(), OmitFromRunKey()] = None
    """File with a line `Name: value` for each further header, present on every worker. Default: none."""
    ca_bundle: Annotated[str | None, HoldsPath(), OmitFromRunKey()] = None
    """PEM file with further CAs to trust, such as your company's, present on every worker. Default: the file that
    `REQUESTS_CA_BUNDLE`, `CURL_CA_BUNDLE` or `SSL_CERT_FILE` names there."""

    @field_validator("url")
    @classmethod
    def _check_url(cls, value: str):
        parts = urlsplit(value)
        if parts.scheme not in ("http", "https") or not parts.hostname or parts.port == 0:
            raise ValueError("is not a valid URL; allowed: `http://HOST:PORT/v1` or `https://...`")
        if "api-version=" in parts.query:
            raise ValueError(f"has a query, which lmray does not send; hint: {_make_azure_hint(value)}")
        if "@" in parts.netloc or parts.query:
            raise ValueError(
                "has credentials or a query, which reports would show; hint: use `api_key_file` or `headers_file`"
            )
        return value

    @field_validator("extra_body")
    @classmethod
    def _check_body(cls, value: dict[str, JsonValue]):
        if reserved := sorted(value.keys() & {"model", "messages", "stream", "n"}):
            raise ValueError(f"cannot set `{reserved[0]}`; hint: remove it")
        return value

    @property
    def base_url(self) -> str:
        """The address that `/chat/completions` is appended to."""
        url = self.url.rstrip("/").removesuffix("/chat/completions")
        return url if urlsplit(url).path else f"{url}/v1"

    @property
    def host(self) -> str:
        """The host in `url`, with its port if it has one."""
        return urlsplit(self.url).netloc

    @property
    def azure_hint(self) -> str | None:
        """What to do if `url` is of Azure OpenAI, but not that of the API which works without an `api-version`."""
        parts = urlsplit(self.base_url)
        is_azure = (parts.hostname or "").endswith(".openai.azure.com") or "/openai/deployments/" in parts.path
        return _make_azure_hint(self.url) if is_azure and not parts.path.endswith("/openai/v1") else None

    def make_body(self, fields: Mapping[str, object]) -> dict[str, object]:
        """The `fields` of a request with `extra_body` applied, and without those that are None."""
        return {name: value for name, value in {**fields, **self.extra_body}.items() if value is not None}


def _make_azure_hint(url: str) -> str:
    parts = urlsplit(url)
    host = parts.netloc.rpartition("@")[2]
    gateway_prefix = parts.path.partition("/openai/")[0] if "/openai/" in parts.path else ""
    address = f"{parts.scheme}://{host}{gateway_prefix}/openai/v1"
    return f"for Azure OpenAI, use `{address}`, and your deployment's name as the model"


class JudgeConfig(Config):
    """The fields of both the task and the reward."""

    model: Annotated[str, MODEL_PATH]
    """The judge: a chat model, written like `model.source`; with `server`, its name there."""
    server: ChatServer | None = None
    """A server with OpenAI's chat completions API, to which prompts and completions are sent. Default: `engine`."""
    engine: Annotated[EngineConfig, Component(ENGINES)] | None = None
    """The engine that runs `model`. Default: `native`, with 8 sequences of up to 4096 tokens."""
    quantization: Literal["nf4", "int8"] | None = None
    """Quantization of the judge's weights in the engine `native`."""
    rubric: Annotated[str, Field(min_length=1)] = "The response is correct, helpful, and follows the instructions."
    """The criteria, in plain words. Without `against`, the judge rates each completion by them from 1 to 5."""
    against: Literal["reference", "base"] | None = None
    """Pairwise comparison, in both orders. `reference`: with the reference answer. `base`, for the task only: with the
    base model's completion, or the first target's if none is labeled `base`. Default: a rating."""
    show_reference: bool = True
    """Show the judge the reference answer, if the row has one. No effect with `against: reference`."""
    explain: bool = True
    """Ask for a short explanation before the verdict. False is faster."""
    max_tokens: Annotated[int, Field(ge=4)] = 256
    """Maximum tokens of the judge's reply, including any reasoning. A `server` is asked again with more."""
    max_unparsed: Annotated[float, Field(ge=0.0, lt=1.0), OmitFromRunKey()] = 0.2
    """The run fails if more than this fraction of the completions get no verdict, for whatever reason."""

    def is_name_on_server(self, field: str) -> bool:
        return field == "model" and self.server is not None

    @model_validator(mode="after")
    def _check_engine(self):
        if self.server is not None and (self.engine is not None or self.quantization):
            raise ValueError("`server` runs the judge itself; hint: remove `engine` and `quantization`")
        if self.engine is not None:
            self.engine.check_outside_endpoint()
            self.engine.check_spec(ModelSpec(source=self.model, quantization=self.quantization))
        return self

    @property
    def url(self) -> str | None:
        """The address that the data is sent to; None for a local judge."""
        return self.server.url if self.server is not None else getattr(self.engine, "url", None)
