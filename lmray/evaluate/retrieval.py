"""Runs an embedder or a reranker for the task `retrieval`. Shapes: Q queries, C documents, D the embedding."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch

from lmray.data.base import Example
from lmray.data.retrieval import Query
from lmray.logs import get_logger
from lmray.metrics.progress_state import ProgressCallback
from lmray.models.pooling.encoder import EncodedInput
from lmray.models.pooling.pooler import Pooler
from lmray.tasks.base import ScoredExample
from lmray.tasks.retrieval import Retrieval

QUERIES_AT_ONCE = 1024
logger = get_logger(__name__)
Pool = Callable[[str, Sequence[EncodedInput]], torch.Tensor]


def score_retrieval(
    task: Retrieval,
    model: Any,
    pooler: Pooler,
    held_out: Sequence[Example],
    train: Sequence[Example],
    *,
    batch_size: int,
    device: str,
    progress: ProgressCallback,
) -> tuple[ScoredExample, ...]:
    """The scores of each query. Texts beyond the model's length are truncated, and counted in a warning."""
    queries, corpus = task.build_queries(held_out, train)

    def pool(name: str, inputs: Sequence[EncodedInput]) -> torch.Tensor:
        if num_cut := sum(one.full_length > len(one.ids) for one in inputs):
            logger.warning(f"retrieval: {num_cut} of {len(inputs)} {name} are truncated to the model's length")
        return pooler.pool_inputs(
            model, inputs, batch_size=batch_size, device=device, progress=lambda done: progress(name, done, len(inputs))
        )

    if pooler.task == "rerank":
        rankings = _rerank(pooler, pool, queries)
    else:
        rankings = _search(pooler, pool, queries, corpus, depth=task.depth, is_symmetric=held_out[0].is_class)
    return tuple(ScoredExample("", "", task.score_ranking(*item)) for item in zip(queries, rankings, strict=True))


def _search(
    pooler: Pooler, pool: Pool, queries: Sequence[Query], corpus: Sequence[str], *, depth: int, is_symmetric: bool
) -> list[list[str]]:
    """Ranks `corpus` for each query by the model's similarity. A text with a class does not find itself."""
    encode = partial(pooler.encoder.encode_texts, max_length=pooler.encoder.spec.max_length)
    documents_CD = pool("documents", encode(corpus, "query" if is_symmetric else "document"))
    queries_QD = pool("queries", encode([query.text for query in queries], "query"))
    count = min(depth + 1, len(corpus))
    parts = [pooler.compare(part, documents_CD).topk(count).indices for part in queries_QD.split(QUERIES_AT_ONCE)]
    best: list[list[int]] = torch.cat(parts).tolist()
    return [
        [corpus[index] for index in row if not (is_symmetric and corpus[index] == query.text)]
        for query, row in zip(queries, best, strict=True)
    ]


def _rerank(pooler: Pooler, pool: Pool, queries: Sequence[Query]) -> list[list[str]]:
    """A tie goes against the model."""
    pairs = [(query.text, document) for query in queries for document in query.gains]
    logits = pool("pairs", pooler.encoder.encode_pairs(pairs, pooler.encoder.spec.max_length))[:, 0].tolist()
    scores = dict(zip(pairs, logits, strict=True))
    return [sorted(one.gains, key=lambda text: (-scores[one.text, text], one.gains[text])) for one in queries]
