"""Connects the engine `openai` to its server. Imports no torch."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Protocol

from lmray.common.redaction import shorten_server_url
from lmray.errors import ConfigError, did_you_mean
from lmray.inference.engines._remote.completions import TextCodec, TokenIdCodec, supports_piecewise_tokenization
from lmray.inference.engines._remote.engine import RemoteEngine, RemoteModel, RemoteSettings
from lmray.inference.engines._remote.server import ServerAddress, ServerClient, fetch_models, read_api_key
from lmray.inference.engines.base import Capabilities

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_EXTENDED_SERVERS = ("vllm", "llamacpp", "lmray")
"""The `owned_by` of the servers that take `top_k` and `min_p`, and have defaults for them that are not neutral."""


class OpenaiOptions(Protocol):
    """What this module reads of the `Openai` config. Importing the config itself would make a cycle."""

    url: str
    model: str
    api_key_file: str | None
    adapters: str | None
    connect_timeout_s: float
    read_timeout_s: float

    @property
    def name(self) -> str: ...

    @property
    def tokens(self) -> str: ...


@dataclass(frozen=True)
class OpenaiLaunch:
    """The `EngineLaunch` of a server that runs already."""

    engine: OpenaiOptions
    model: RemoteModel
    check_vllm_targets: Callable[[str, set[str]], None]
    capabilities: Capabilities
    stop_token_ids: tuple[int, ...]

    @property
    def needs_tokenizer(self) -> bool:
        return self.engine.tokens == "text"

    def start(self, tokenizer: PreTrainedTokenizerBase | None = None) -> RemoteEngine:
        engine = self.engine
        url = engine.url.rstrip("/").removesuffix("/v1")
        address = ServerAddress(url, read_api_key(engine.api_key_file), engine.connect_timeout_s, engine.read_timeout_s)
        if engine.model not in (served := fetch_models(address)):
            hint = did_you_mean(engine.model, served)
            found = f"{shorten_server_url(url)} has no `{engine.model}`"
            raise ConfigError("engine.model", found, allowed=", ".join(served), hint=hint)
        if engine.tokens == "text" and (tokenizer is None or not supports_piecewise_tokenization(tokenizer)):
            problem = "the model's tokenizer changes text that is tokenized piece by piece"
            raise ConfigError("engine.tokens", problem, allowed="ids")

        card = served[engine.model]
        base_card = served.get(str(card.get("parent")), card)  # at lmray, a fine-tuned model is owned by its team
        is_extended = base_card.get("owned_by") in _EXTENDED_SERVERS
        if engine.tokens == "ids":
            codec = partial(TokenIdCodec, stop_token_ids=self.stop_token_ids)
        else:
            assert tokenizer is not None
            codec = partial(TextCodec, tokenizer=tokenizer, sends_neutral=is_extended)
        # This only warns, since the server's release and arguments are not known.
        check_targets = self.check_vllm_targets if base_card.get("owned_by") == "vllm" else None
        remote = RemoteSettings(
            engine.name,
            self.model,
            engine.model,
            codec,
            engine.adapters,
            stop_token_ids=self.stop_token_ids,
            check_targets=check_targets,
        )
        return RemoteEngine(ServerClient(address), remote, self.capabilities)
