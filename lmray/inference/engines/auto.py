"""The default engine, which follows from the model and, at an endpoint, from its nodes."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Literal

from pydantic import model_serializer

from lmray.inference.engines.native import Native
from lmray.models.pooling.spec import PoolingTask, find_pooling_task

_ENDPOINT_FIELDS = ("max_lora_rank", "gguf_type")


class Auto(Native):
    """The built-in engine for the model: `pooling` for an embedder or a reranker, else `native`, whose fields it has.
    An endpoint takes `vllm` on GPU nodes that have it, unless the job sets a field that only `native` has, and its
    default `max_length` is at least 4096 and holds the longest trained row. The plan says which engine, and why."""

    max_lora_rank: Literal[1, 8, 16, 32, 64, 128, 256, 320, 512] = 64
    """Endpoints only: maximum LoRA rank, if `vllm` is chosen."""
    gguf_type: Literal["q8_0", "q4_k_m", "f16", "bf16", "f32"] | None = None
    """Endpoints only: allows `llama_cpp` with this type, on CPU nodes that have it. `q8_0` and `q4_k_m` change
    completions."""

    @model_serializer(mode="wrap")
    def _with_name(self, handler) -> dict[str, Any]:
        """The fields for other engines are no part of a job that runs on the built-in engine."""
        fields = {name: value for name, value in handler(self).items() if name not in _ENDPOINT_FIELDS}
        return {"name": self.name, **fields}

    def choose_pooling(self, folder: Path, source: str) -> PoolingTask | None:
        return find_pooling_task(folder)

    def check_resources(self, gpus_per_worker: float, *, is_endpoint: bool = False) -> None:
        self.check_outside_endpoint()  # an endpoint that chooses its engine has `best_available` instead
        super().check_resources(gpus_per_worker, is_endpoint=is_endpoint)

    def check_outside_endpoint(self) -> None:
        for name in _ENDPOINT_FIELDS:
            if name in self.model_fields_set:
                found = f"`engine.{name}` is only for an endpoint that sets no field of `native`"
                raise ValueError(f"{found}; hint: remove it, or name the engine, as in `engine.name=vllm`")
