"""The built-in engine for embedders and rerankers. It batches the inputs of all requests by length."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from pydantic import Field

from lmray.errors import ConfigError
from lmray.inference.engines.base import Engine, EngineConfig, check_length
from lmray.models.pooling.spec import PoolingTask, get_pooling_task, require_pooling_task

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

    from lmray.models.types import HFModel


class Pooling(EngineConfig):
    """Runs an embedder or a reranker in the layout of sentence-transformers, in the replica's own process."""

    max_adapters: Annotated[int, Field(ge=0, le=0)] = 0
    """It takes no adapters: a tuned embedder or reranker is a full model."""

    def choose_pooling(self, folder: Path, source: str) -> PoolingTask:
        return require_pooling_task(folder, source)

    def check(self, model: HFModel, adapters: Mapping[str, Path]) -> None:

        if get_pooling_task(model.config) is None:
            raise ConfigError("engine.name", "`pooling` generates no text", hint="use `native` or `vllm`")
        check_length(model, self.max_length)

    def start(
        self,
        model: HFModel,
        *,
        stop_token_ids: tuple[int, ...],
        threads: int,
        tokenizer: PreTrainedTokenizerBase | None = None,
    ) -> Engine:
        from lmray.inference.engines._pooling import PoolingEngine

        assert tokenizer is not None, "an embedder or a reranker needs its tokenizer"
        return PoolingEngine(self, model, tokenizer, threads=threads)
