"""llama.cpp as an engine: `llama-server` runs as a subprocess on a GGUF conversion of the model.

The server listens on loopback with a private API key and exits with the engine. For its arguments see
tools/server/README.md in https://github.com/ggml-org/llama.cpp. Tested with build 9222 on CPUs. Not tested on a GPU.

The driver and the gateway import this file, so what needs torch is imported where it is used.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

from pydantic import Field, field_validator

from lmray.config import HoldsPath
from lmray.inference.engines.base import Engine, EngineConfig, EngineLaunch, Placement, WeightFormat
from lmray.models.spec import ModelSpec

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

    from lmray.models.types import HFModel

_RESERVED_ARGUMENTS = (
    "-m", "--model", "-mu", "--model-url", "-hf", "-hfr", "--hf-repo", "-dr", "--docker-repo", "--host", "--port",
    "--api-key", "--api-key-file", "--api-prefix", "-c", "--ctx-size", "-np", "--parallel", "-n", "--predict",
    "--n-predict", "--lora", "--lora-scaled", "-cram", "--cache-ram", "--cache-reuse",
)  # fmt: skip
"""Arguments that the engine sets itself, or that would replace them."""
_BITS = {"q8_0": 8.5, "q4_k_m": 6.5, "f16": 16, "bf16": 16, "f32": 32}
"""The bits per weight of each GGUF type. `q4_k_m` mixes types, and takes larger ones for widths that are no multiple of
256."""
_TYPE_BY_DTYPE = {"float32": "f32", "float16": "f16", "bfloat16": "bf16"}


class LlamaCpp(EngineConfig):
    """Starts llama.cpp's `llama-server` on a GGUF copy of the model, which may be quantized, for CPUs."""

    needs_weights: ClassVar[bool] = False
    excluded_from_run_key: ClassVar[frozenset[str]] = EngineConfig.excluded_from_run_key.union(
        {"programs", "start_timeout_s", "read_timeout_s"}
    )
    max_batch_size: Annotated[int, Field(ge=1, le=256)] = 8
    """Maximum number of sequences in a batch, up to 256. The KV cache for all of them is allocated at the start."""
    gguf_type: Literal["q8_0", "q4_k_m", "f16", "bf16", "f32"] = "f32"
    """Type of the model's matrices. `q8_0` and `q4_k_m` quantize to 8 and about 4 bits, which changes completions.
    `f32` also keeps the KV cache in float32, and gives the greedy text of `native` in float32."""
    programs: Annotated[str | None, HoldsPath()] = None
    """Folder with `llama-server` and, for `q4_k_m`, `llama-quantize`, on every node. Default: they are on `PATH`."""
    arguments: tuple[str, ...] = ()
    """Extra arguments for `llama-server`, such as `--mlock`."""
    start_timeout_s: Annotated[float, Field(gt=0.0)] = 300.0
    """Startup timeout of the server, in seconds, without the conversion to GGUF."""
    read_timeout_s: Annotated[float, Field(gt=0.0)] = 300.0
    """Read timeout: maximum seconds without data from the server, before and during a response."""

    @field_validator("arguments")
    @classmethod
    def _reject_reserved(cls, arguments: tuple[str, ...]) -> tuple[str, ...]:
        if reserved := [arg for arg in arguments if arg.partition("=")[0].replace("_", "-") in _RESERVED_ARGUMENTS]:
            raise ValueError(f"contains `{reserved[0]}`, which the engine sets itself; hint: use the engine's fields")
        return arguments

    @property
    def supports_images(self) -> bool:
        return False

    @property
    def weight_format(self) -> WeightFormat:
        reason = f"llama.cpp runs a {'quantized ' if self.gguf_type.startswith('q') else ''}copy (`engine.gguf_type`)"
        return WeightFormat(self.gguf_type, reason, _BITS[self.gguf_type], 4 if self.gguf_type == "f32" else 2)

    def check_spec(self, model: ModelSpec) -> None:
        if model.quantization:
            hint = "remove it, and set `engine.gguf_type` to `q8_0` or `q4_k_m`"
            raise ValueError(f"`model.quantization` does not apply to engine `llama_cpp`; hint: {hint}")
        if model.rope_scaling:
            hint = "serve an adapter that was trained with it as `source: artifact:NAME`, or use engine `native`"
            raise ValueError(f"`model.rope_scaling` does not apply to engine `llama_cpp`; hint: {hint}")
        if (type := _TYPE_BY_DTYPE.get(model.dtype, self.gguf_type)) != self.gguf_type:
            problem = f"`model.dtype` is {model.dtype}, but engine `llama_cpp` runs the model in {self.gguf_type}"
            raise ValueError(f"{problem}; hint: set `engine.gguf_type={type}` or `model.dtype=auto`")

    def check(self, model: HFModel, adapters: Mapping[str, Path]) -> None:
        """Also raises CapacityError if llama.cpp is not installed on this node."""
        from lmray.inference.engines._llama_cpp import launch

        launch.check(self, model, adapters)

    def check_model(self, model: HFModel, adapters: Mapping[str, Path]) -> None:
        """`check` for another node, which is known to have llama.cpp."""
        from lmray.inference.engines._llama_cpp import launch

        launch.check_model(self, model, adapters)

    def start(
        self,
        model: HFModel,
        *,
        stop_token_ids: tuple[int, ...],
        threads: int,
        tokenizer: PreTrainedTokenizerBase | None = None,
    ) -> Engine:
        """Blocks until the model is converted and the server is ready. Raises as `check`, and RemoteError with the tail
        of the server's log if it does not start."""
        return self.prepare_launch(Placement(), model, stop_token_ids=stop_token_ids, threads=threads).start(tokenizer)

    def prepare_launch(
        self, placement: Placement, model: HFModel, *, stop_token_ids: tuple[int, ...], threads: int
    ) -> EngineLaunch:
        from lmray.inference.engines._llama_cpp import launch

        return launch.prepare(self, model, stop_token_ids=stop_token_ids, threads=threads)
