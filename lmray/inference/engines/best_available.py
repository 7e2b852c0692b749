"""An endpoint's engine that is chosen where the endpoint runs, so that one job file suits a laptop and a cluster.

It is never started: the endpoint's preflight replaces it, in `lmray.serve.engine_choice`.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

from pydantic import Field, model_serializer

from lmray.errors import ConfigError
from lmray.inference.engines.base import Engine, EngineConfig
from lmray.models.pooling.spec import PoolingTask, find_pooling_task

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

    from lmray.models.types import HFModel

_ONLY_ENDPOINTS = "engine `best_available` is only for endpoints"
_HINT = "use `native` or `vllm`"


class BestAvailable(EngineConfig):
    """What `auto` is at an endpoint: `vllm` on GPU nodes that have it, if it runs the model and its adapters; else
    the built-in engine. The plan says which, and why. Sizes that the job omits are the chosen engine's defaults."""

    spans_gpus: ClassVar[bool] = True
    max_length: Annotated[int, Field(ge=16)] = 4096
    """Maximum tokens per sequence, prompt and completion together. The default grows to hold the longest trained row,
    and is capped at the model's context length; `vllm`, embedders and rerankers have their own."""
    max_lora_rank: Literal[1, 8, 16, 32, 64, 128, 256, 320, 512] = 64
    """Maximum LoRA rank, if `vllm` is chosen."""
    gguf_type: Literal["q8_0", "q4_k_m", "f16", "bf16", "f32"] | None = None
    """Allows `llama_cpp` with this type, on CPU nodes that have it. `q8_0` and `q4_k_m` change completions."""

    @property
    def name(self) -> str:
        """A copy of the job is read as `auto`, so an override may still set a field of the built-in engine."""
        return "auto"

    @model_serializer(mode="wrap")
    def _with_name(self, handler) -> dict[str, Any]:
        """A field that is left to the chosen engine must still be open in a copy or a stored job."""
        given = {name: value for name, value in handler(self).items() if name in self.model_fields_set}
        return {"name": self.name, **given}

    def choose_pooling(self, folder: Path, source: str) -> PoolingTask | None:
        return find_pooling_task(folder)

    def check_resources(self, gpus_per_worker: float, *, is_endpoint: bool = False) -> None:
        if not is_endpoint:
            self.check_outside_endpoint()

    def check_outside_endpoint(self) -> None:
        raise ValueError(f"{_ONLY_ENDPOINTS}; hint: {_HINT}")

    def check(self, model: HFModel, adapters: Mapping[str, Path]) -> None:
        raise ConfigError("engine.name", _ONLY_ENDPOINTS, hint=_HINT)

    def start(
        self,
        model: HFModel,
        *,
        stop_token_ids: tuple[int, ...],
        threads: int,
        tokenizer: PreTrainedTokenizerBase | None = None,
    ) -> Engine:
        raise ConfigError("engine.name", _ONLY_ENDPOINTS, hint=_HINT)
