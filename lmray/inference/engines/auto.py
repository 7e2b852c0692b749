"""The default engine, which follows from the model."""

from __future__ import annotations

from pathlib import Path

from lmray.inference.engines.native import Native
from lmray.models.pooling.spec import PoolingTask, find_pooling_task


class Auto(Native):
    """The built-in engine for the model: `pooling` for an embedder or a reranker, else `native`, whose fields it has.
    It never chooses `vllm`, so that a job does not depend on what a node has installed; `best_available` does."""

    def choose_pooling(self, folder: Path, source: str) -> PoolingTask | None:
        return find_pooling_task(folder)
