"""What this package reads of the `Vllm` config. The config's module imports this package, so it cannot be imported."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from transformers import PreTrainedConfig


class VllmOptions(Protocol):
    """The fields and methods of `lmray.inference.engines.vllm.Vllm`, which documents them."""

    max_batch_size: int
    max_adapters: int
    max_length: int
    max_loras: int
    python: str | None
    arguments: tuple[str, ...]
    nnodes: int
    start_timeout_s: float
    read_timeout_s: float

    @property
    def name(self) -> str: ...

    @property
    def max_lora_rank(self) -> int: ...

    def choose_gpu_dtype(self, dtype: str, config: PreTrainedConfig) -> tuple[str, str]: ...
