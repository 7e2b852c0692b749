"""Any OpenAI-compatible server as an engine, through `/v1/completions` with token-id prompts.

That route takes no images, so requests with images need vLLM with `--enable-scale-out`.

Only the tokenizer and the config are loaded locally. Nothing verifies that the server's weights are those of the job's
model; that is up to its operator.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

from pydantic import Field, field_validator

from lmray.config import HoldsPath
from lmray.errors import ConfigError
from lmray.inference.engines.base import Capabilities, EngineConfig, Placement, check_length, get_vocab_size

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

    from lmray.inference.engines._remote.engine import RemoteEngine
    from lmray.inference.engines._remote.start import OpenaiLaunch
    from lmray.models.types import HFModel


class Openai(EngineConfig):
    """Sends requests to an OpenAI-compatible server that runs elsewhere."""

    needs_weights: ClassVar[bool] = False
    loads_job_model: ClassVar[bool] = False
    excluded_from_run_key: ClassVar[frozenset[str]] = EngineConfig.excluded_from_run_key.union(
        {"api_key_file", "connect_timeout_s", "read_timeout_s"}
    )
    url: str
    """Base URL of the server, with or without `/v1`."""
    model: str
    """Name of the base model on the server."""
    api_key_file: Annotated[str | None, HoldsPath()] = None
    """File with the server's API key, on the node where the engine runs. Default: no key."""
    tokens: Literal["ids", "text"] = "ids"
    """Format in which the server returns tokens. `ids`: through vLLM's `return_token_ids`, as in the table of
    engines. `text`: plain OpenAI protocol; the text is exact, but token counts may differ from the server's,
    and there are no images, no log-probabilities, no JSON schemas and no separate prefix cache per API key."""
    adapters: str | None = None
    """Template of an adapter's name on the server, such as `{name}` or `{model}:{name}`; `{version}` is the artifact's
    version, which is not verified. Default: adapters are loaded by path through vLLM's API, so the server must be able
    to read the store."""
    connect_timeout_s: Annotated[float, Field(gt=0.0)] = 10.0
    """Timeout for connecting to the server, in seconds."""
    read_timeout_s: Annotated[float, Field(gt=0.0)] = 300.0
    """Read timeout: maximum seconds without data from the server, before and during a response."""

    @field_validator("adapters")
    @classmethod
    def _check_template(cls, template: str | None) -> str | None:
        if template is None:
            return None
        try:
            names = {template.format(model="m", name=name, version="v") for name in ("n", "o")}
        except (KeyError, IndexError, ValueError) as error:
            raise ValueError(f"is not a valid template: {error}; it may use {{model}}, {{name}}, {{version}}") from None
        if len(names) == 1:
            raise ValueError("gives every adapter the same name; it must contain {name}")
        return template

    @property
    def supports_structured_output(self) -> bool:
        return self.tokens == "ids"

    @property
    def supports_images(self) -> bool:
        return self.tokens == "ids"

    @property
    def supports_logprobs(self) -> bool:
        return self.tokens == "ids"

    def check(self, model: HFModel, adapters: Mapping[str, Path]) -> None:
        from lmray.inference.engines._remote.adapters import check_applied
        from lmray.models.loading.adapter_folder import check_adapter_folder, describe_base

        check_length(model, self.max_length)
        layout = describe_base(model)
        for folder in adapters.values():
            adapter = check_adapter_folder(folder, layout)
            if self.adapters is None:
                check_applied(adapter, layout.parts)

    def start(
        self,
        model: HFModel,
        *,
        stop_token_ids: tuple[int, ...],
        threads: int,
        tokenizer: PreTrainedTokenizerBase | None = None,
    ) -> RemoteEngine:
        """Connects to the server. Raises ConfigError if it lacks the model or the tokenizer does not suit
        `tokens: text`, and RemoteError if it does not respond."""
        return self.prepare_launch(Placement(), model, stop_token_ids=stop_token_ids, threads=threads).start(tokenizer)

    def prepare_launch(
        self, placement: Placement, model: HFModel, *, stop_token_ids: tuple[int, ...], threads: int
    ) -> OpenaiLaunch:
        from lmray.inference.engines._remote.engine import describe_model
        from lmray.inference.engines._remote.start import OpenaiLaunch
        from lmray.inference.engines._vllm.support import TargetSupport

        support = TargetSupport(model.config, None)
        return OpenaiLaunch(
            self, describe_model(model), support.check_targets, self.capabilities(model), stop_token_ids
        )

    def capabilities(self, model: HFModel) -> Capabilities:
        from lmray.inference.engines._images import ImageTokens

        vocab_size = get_vocab_size(model)
        sizes = self.max_batch_size, self.max_adapters, self.max_length, vocab_size
        return Capabilities(
            *sizes,
            supports_structured_output=self.supports_structured_output,
            exact_tokens=self.tokens == "ids",
            supports_images=self.supports_images and ImageTokens(model).processor is not None,
        )

    def fingerprint(self) -> str:
        """Digest of the API key, if its file is also on this machine."""
        from lmray.inference.engines._remote.server import read_api_key

        with suppress(ConfigError):
            return hashlib.sha256((read_api_key(self.api_key_file) or "").encode()).hexdigest()
        return ""
