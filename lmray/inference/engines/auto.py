"""The default engine, which follows from the model."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from lmray.errors import ConfigError
from lmray.inference.engines.base import Engine, EngineConfig
from lmray.inference.engines.native import Native
from lmray.inference.engines.pooling import Pooling
from lmray.models.pooling.spec import LABELS, PoolingTask, find_pooling_task, get_pooling_task

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

    from lmray.models.types import HFModel


class Auto(Native):
    """The built-in engine for the model: `pooling` for an embedder or a reranker, else `native`, whose fields it has.
    It never chooses `vllm`, so that a job does not depend on what a node has installed; `best_available` does."""

    def choose_pooling(self, folder: Path, source: str) -> PoolingTask | None:
        return find_pooling_task(folder)

    def fit_to(self, model: HFModel) -> EngineConfig:
        if (task := get_pooling_task(model.config)) is None:
            return super().fit_to(model)
        return self._to_pooling(task).fit_to(model)

    def check(self, model: HFModel, adapters: Mapping[str, Path]) -> None:
        if (task := get_pooling_task(model.config)) is None:
            super().check(model, adapters)
        else:
            self._to_pooling(task).check(model, adapters)

    def start(
        self,
        model: HFModel,
        *,
        stop_token_ids: tuple[int, ...],
        threads: int,
        tokenizer: PreTrainedTokenizerBase | None = None,
    ) -> Engine:
        if (task := get_pooling_task(model.config)) is None:
            return super().start(model, stop_token_ids=stop_token_ids, threads=threads, tokenizer=tokenizer)
        return self._to_pooling(task).start(model, stop_token_ids=stop_token_ids, threads=threads, tokenizer=tokenizer)

    def _to_pooling(self, task: PoolingTask) -> Pooling:
        """Raises ConfigError for a field that only generation has."""
        for name, field in Native.model_fields.items():
            if name not in Pooling.model_fields and getattr(self, name) != field.default:
                raise ConfigError(f"engine.{name}", f"does not apply to {LABELS[task]}", hint="remove it")
        return Pooling(max_batch_size=self.max_batch_size, max_length=self.max_length)
