"""Runs an embedder or a reranker for the task `retrieval`. Shapes: Q queries, C documents, D the embedding."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from statistics import fmean
from typing import NamedTuple

import torch

from lmray.common.logs import get_logger
from lmray.components.tasks.base import ScoredExample, Task
from lmray.components.tasks.retrieval import Retrieval
from lmray.data.base import Example
from lmray.data.examples import DatasetSplits
from lmray.data.retrieval import Query, get_query
from lmray.evaluate.completions import sample_evenly
from lmray.models.pooling.encoder import EncodedInput
from lmray.models.pooling.pooler import Pooler
from lmray.store.metrics.progress_state import ProgressCallback

QUERIES_AT_ONCE = 1024
logger = get_logger(__name__)
Pool = Callable[[str, Sequence[EncodedInput]], torch.Tensor]


class RetrievalScores(NamedTuple):
    queries: tuple[ScoredExample, ...]
    context: dict[str, float]
    """The metrics that no model changes: each score of a random ranking, and the queries scored and left out."""


def check_queries(tasks: Sequence[Task], examples: DatasetSplits, *, is_reranker: bool) -> int:
    """The number of validation queries that the task `retrieval` will leave out. Raises DataError if that is all."""
    task = next((task for task in tasks if isinstance(task, Retrieval)), None)
    if task is None or not examples.eval or examples.samples:  # a sample has only some documents of a query
        return 0
    queries, _ = task.build_queries(examples.eval, examples.train, is_reranker=is_reranker)
    return _count_left_out(examples.eval, queries)


def _count_left_out(held_out: Sequence[Example], queries: Sequence[Query]) -> int:
    return len(set(map(get_query, held_out))) - len(queries)


def score_retrieval(
    task: Retrieval,
    model: torch.nn.Module,
    pooler: Pooler,
    held_out: Sequence[Example],
    train: Sequence[Example],
    *,
    batch_size: int,
    device: str,
    progress: ProgressCallback,
    max_queries: int | None = None,
) -> RetrievalScores:
    """The scores of each query. Texts beyond the model's length are truncated, and counted in a warning."""
    is_reranker = pooler.task == "rerank"
    if max_queries is not None and not is_reranker:  # the documents of the other queries are not embedded either
        sampled = set(sample_evenly(list(dict.fromkeys(map(get_query, held_out))), max_queries))
        held_out = [row for row in held_out if get_query(row) in sampled]
    queries, corpus = task.build_queries(held_out, train, is_reranker=is_reranker)
    if num_left_out := _count_left_out(held_out, queries):
        logger.warning(f"retrieval: {num_left_out} queries lack a relevant or an irrelevant document, and are left out")
    queries = sample_evenly(queries, max_queries)

    def pool(name: str, inputs: Sequence[EncodedInput]) -> torch.Tensor:
        if num_cut := sum(one.full_length > len(one.ids) for one in inputs):
            logger.warning(f"retrieval: {num_cut} of {len(inputs)} {name} are truncated to the model's length")
        return pooler.pool_inputs(
            model, inputs, batch_size=batch_size, device=device, progress=lambda done: progress(name, done, len(inputs))
        )

    if is_reranker:
        rankings = _rerank(pooler, pool, queries)
        sizes = [len(query.gains) for query in queries]
    else:
        is_symmetric = held_out[0].is_class
        rankings = _search(pooler, pool, queries, corpus, depth=task.depth, is_symmetric=is_symmetric)
        skipped = set(corpus) if is_symmetric else set()
        sizes = [len(corpus) - (query.text in skipped) for query in queries]

    scored = tuple(ScoredExample("", "", task.score_ranking(*item)) for item in zip(queries, rankings, strict=True))
    chances = list(map(task.score_chance, queries, sizes))
    context = {f"{name}_chance": fmean(chance[name] for chance in chances) for name in sorted(chances[0])}
    return RetrievalScores(scored, context | {"queries": len(queries), "queries_left_out": num_left_out})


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
    """A tie goes against the model, and so does NaN, which would leave the positives first."""
    pairs = [(query.text, document) for query in queries for document in query.gains]
    logits = pool("pairs", pooler.encoder.encode_pairs(pairs, pooler.encoder.spec.max_length))[:, 0]
    scores = dict(zip(pairs, logits.nan_to_num(nan=-torch.inf).tolist(), strict=True))
    return [sorted(one.gains, key=lambda text: (-scores[one.text, text], one.gains[text])) for one in queries]
