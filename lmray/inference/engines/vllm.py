"""vLLM as an engine: its OpenAI server runs as a subprocess in its own environment, with the versions that it pins.

The server listens on a Unix socket in a private folder and exits with the engine. For its arguments see
https://docs.vllm.ai/en/latest/cli/serve. `make test-vllm` runs it on CPUs; it is not tested on a GPU.

The driver and the gateway import this file, so what needs torch is imported where it is used.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

from pydantic import Field, PrivateAttr, field_validator

from lmray.config import HoldsPath
from lmray.errors import ArtifactError, CapacityError, ConfigError
from lmray.inference.engines._vllm.arguments import (
    check_heads,
    check_num_gpus,
    choose_parallelism,
    has_option,
    read_sizes,
)
from lmray.inference.engines._vllm.installation import Installation, find_installation
from lmray.inference.engines.base import Engine, EngineConfig, Placement
from lmray.models.architectures import get_architecture
from lmray.models.merge_rounding import FLOAT32_KEY, FLOAT32_REASON
from lmray.models.pooling.spec import PoolingTask, find_pooling_task, get_pooling_task

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedTokenizerBase

    from lmray.inference.engines._remote.process import ServerProcess
    from lmray.inference.engines._vllm.start import VllmLaunch
    from lmray.models.types import HFModel

_RESERVED_ARGUMENTS = (
    "--model", "--host", "--port", "--uds", "--api-key", "--served-model-name", "--max-num-seqs", "--max-model-len",
    "--dtype", "--generation-config", "--enable-lora", "--max-loras", "--max-cpu-loras", "--max-lora-rank",
    "--nnodes", "-n", "--node-rank", "-r", "--headless",
)  # fmt: skip
"""Arguments that the engine sets itself."""


class Vllm(EngineConfig):
    """Starts a vLLM server from a separate environment and calls it over HTTP. In an endpoint on GPUs, the defaults
    of `max_batch_size`, `max_length`, `max_adapters` and `max_lora_rank` follow the GPU, the model and its adapters."""

    needs_weights: ClassVar[bool] = False
    spans_gpus: ClassVar[bool] = True
    limits_gpu_memory: ClassVar[bool] = True
    excluded_from_run_key: ClassVar[frozenset[str]] = EngineConfig.excluded_from_run_key.union(
        {"python", "max_lora_rank", "max_loras", "start_timeout_s", "read_timeout_s"}
    )
    python: Annotated[str | None, HoldsPath(or_name=True)] = None
    """Python interpreter of the vLLM environment, such as `/opt/vllm/bin/python`, on every node that may run a replica.
    Default: the `vllm` command on `PATH`."""
    arguments: tuple[str, ...] = ()
    """Extra arguments for the vLLM server, such as `--enforce-eager`. The product of its parallel sizes must be the
    replica's GPUs; `--tensor-parallel-size` defaults to what the others leave."""
    nnodes: Annotated[int, Field(ge=1)] = 1
    """Endpoints only: nodes that one replica spans, each with the job's `resources`; by default as pipeline stages."""
    max_lora_rank: Literal[1, 8, 16, 32, 64, 128, 256, 320, 512] = 64
    """Maximum LoRA rank. Every adapter costs as much memory and time as one of this rank."""
    max_loras: Annotated[int, Field(ge=1)] = 4
    """Maximum distinct adapters per batch, capped at `max_adapters`; further adapters take turns. An endpoint raises
    the default to its adapters, their canaries and one promotion, as far as a GPU has room."""
    start_timeout_s: Annotated[float, Field(gt=0.0)] = 900.0
    """Startup timeout of the server, in seconds. Compilation can take minutes."""
    read_timeout_s: Annotated[float, Field(gt=0.0)] = 300.0
    """Read timeout: maximum seconds without data from the server, before and during a response. If no other request
    got a token in that time either, the server counts as hung."""

    _installation: Installation | None = PrivateAttr(default=None)

    @field_validator("arguments")
    @classmethod
    def _check_arguments(cls, arguments: tuple[str, ...]) -> tuple[str, ...]:
        if reserved := [argument for argument in arguments if has_option([argument], *_RESERVED_ARGUMENTS)]:
            raise ValueError(f"contains `{reserved[0]}`, which the engine sets itself; hint: use the engine's fields")
        read_sizes(arguments)
        return arguments

    @property
    def num_nodes(self) -> int:
        return self.nnodes

    @property
    def lora_rank_limit(self) -> int:
        return self.max_lora_rank

    def choose_pooling(self, folder: Path, source: str) -> PoolingTask | None:
        return find_pooling_task(folder)

    def fit_to(self, model: HFModel) -> EngineConfig:
        fitted = super().fit_to(model)
        return fitted.model_copy(update={"max_adapters": 0}) if get_pooling_task(model.config) else fitted

    def choose_gpu_dtype(self, dtype: str, config: PreTrainedConfig) -> tuple[str, str]:
        if dtype != "float32" or not self.max_adapters or get_pooling_task(config):
            return dtype, ""
        if getattr(config, FLOAT32_KEY, False):
            hint = "set `engine.max_adapters=0`, or use `engine: native`"
            raise ConfigError("model.dtype", f"vLLM's LoRA kernels need 16 bits, and {FLOAT32_REASON}", hint=hint)
        if not get_architecture(config.model_type).vllm_float16:
            problem = f"vLLM's LoRA kernels need float16 or bfloat16, and it refuses float16 for `{config.model_type}`"
            hint = "use GPUs with bfloat16, or set `engine.max_adapters=0` and serve adapters with `merged: true`"
            raise ConfigError("model.dtype", problem, hint=hint)
        return "float16", "vLLM's LoRA kernels do not support float32; set `engine.max_adapters=0` to keep it"

    def count_gpus(self, available: int, config: PreTrainedConfig) -> int:
        parallelism = choose_parallelism(self.arguments, gpus_per_node=available, num_nodes=self.nnodes)
        check_num_gpus(parallelism, available * self.nnodes)
        check_heads(config, parallelism.tensor)
        return parallelism.num_shards

    def check_installed(self) -> None:
        find_installation(self.python)

    def with_installation(self, installation: Installation | None) -> Vllm:
        """A copy whose checks are for the vLLM of another node."""
        changed = self.model_copy()
        changed._installation = installation
        return changed

    def _find_checked_installation(self) -> Installation | None:
        try:
            return self._installation or find_installation(self.python)
        except (CapacityError, ConfigError):  # the node that starts the server may have another, and checks again
            return None

    def check(self, model: HFModel, adapters: Mapping[str, Path]) -> None:
        from lmray.inference.engines._vllm import launch

        launch.check(self, model, adapters, self._find_checked_installation())

    def check_targets(self, model: HFModel, modules: Collection[str]) -> None:
        """Raises ConfigError unless vLLM applies an adapter that is yet to be trained on `modules`."""
        from lmray.inference.engines._vllm.support import Support

        support = Support(model.config, self._find_checked_installation(), self.arguments)
        try:
            support.check_targets("adapter.target_modules", modules)
        except ArtifactError as error:
            raise ConfigError(error.where, error.found, hint="list the other layers, or use `native`") from None

    def start(
        self,
        model: HFModel,
        *,
        stop_token_ids: tuple[int, ...],
        threads: int,
        tokenizer: PreTrainedTokenizerBase | None = None,
    ) -> Engine:
        """Blocks until the server is ready. Raises as `check_installed`, and RemoteError with the tail of the server's
        log if it does not start."""
        return self.start_on(Placement(), model, stop_token_ids=stop_token_ids, threads=threads)

    def start_on(
        self,
        placement: Placement,
        model: HFModel,
        *,
        stop_token_ids: tuple[int, ...],
        threads: int,
        tokenizer: PreTrainedTokenizerBase | None = None,
    ) -> Engine:
        return self.prepare_launch(placement, model, stop_token_ids=stop_token_ids, threads=threads).start()

    def prepare_launch(
        self, placement: Placement, model: HFModel, *, stop_token_ids: tuple[int, ...], threads: int
    ) -> VllmLaunch:
        from lmray.inference.engines._vllm import launch

        return launch.prepare(self, model, placement, stop_token_ids=stop_token_ids, threads=threads)

    def start_headless(self, placement: Placement, model: HFModel, *, threads: int) -> ServerProcess:
        """Starts the workers of a node other than the first, which join that one's server."""
        return self.prepare_launch(placement, model, stop_token_ids=(), threads=threads).start_server()
