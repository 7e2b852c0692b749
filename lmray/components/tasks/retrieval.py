"""Retrieval quality of an embedder or a reranker: recall@k, MRR and nDCG@10 of each validation query.

Thakur et al., "BEIR", arXiv 2104.08663, section 3.3 and appendix G (capped recall). A label is its document's gain.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated

from pydantic import Field

from lmray.common.logs import get_logger
from lmray.components.tasks.base import Task
from lmray.config import HoldsPath
from lmray.data.base import Example
from lmray.errors import DataError

if TYPE_CHECKING:
    from lmray.data.retrieval import Query

CUTOFF = 10
logger = get_logger(__name__)


class Retrieval(Task):
    """Ranks documents for each validation query. An embedder searches a corpus, in which a text with a class should
    find others of that class. A reranker orders the query's own documents."""

    k: Annotated[tuple[Annotated[int, Field(ge=1)], ...], Field(min_length=1)] = (1, 10)
    """The cutoffs of `recall_at_K`: the relevant documents among the first K, of as many as could be there."""
    corpus: Annotated[str | None, HoldsPath()] = None
    """More documents to search among, written like a training source: rows with `text`, or like the training rows.
    Default: those of the training rows. The validation rows' own documents are always searched."""
    max_corpus_rows: Annotated[int, Field(ge=0)] = 20_000
    """The most rows of `corpus` that are used, spread evenly."""

    needs = "pooling"
    metrics = ("recall_at_*", "mrr", "ndcg_at_10", "mrr_chance", "ndcg_at_10_chance", "queries", "queries_left_out")

    def for_examples(self, examples: Sequence[Example]) -> Retrieval:
        """Raises DataError for rows that are not queries, or that mix documents and classes."""
        from lmray.data.retrieval import get_query

        for example in examples:
            get_query(example)
            if example.is_class != examples[0].is_class:
                raise DataError(
                    example.where, "mixes texts with classes and queries with documents in one validation set"
                )
        return self

    def check(self) -> None:
        self._read_corpus(())

    def build_queries(
        self, held_out: Sequence[Example], train: Sequence[Example], *, is_reranker: bool = False
    ) -> tuple[list[Query], list[str]]:
        """The distinct queries that can be ranked rightly and wrongly, and the corpus, of which a reranker has none.
        Raises DataError if there is no such query."""
        from lmray.data.retrieval import Query, get_query, list_documents, list_searched_texts

        rows = [] if is_reranker else self._sample_corpus(train)
        corpus = dict[str, None]()
        if not is_reranker:
            for row in (*(row for row in held_out if not row.is_class), *rows):
                corpus |= dict.fromkeys(list_searched_texts(row))
        classes = dict[str, dict[str, float]]()
        for row in rows:
            if row.is_class:
                classes.setdefault(row.completion, {})[get_query(row)] = 1.0

        judged = dict[str, dict[str, float]]()
        for row in held_out:
            gains = judged.setdefault(get_query(row), {})
            documents = classes.get(row.completion, {}).items() if row.is_class else list_documents(row)
            for text, gain in documents:
                gains[text] = max(gain, gains.get(text, 0.0))
            if row.is_class:
                gains.pop(get_query(row), None)

        queries = []
        for text, gains in judged.items():
            is_skipped = held_out[0].is_class and text in corpus  # a text with a class does not find itself
            num_candidates = len(gains) if is_reranker else len(corpus) - is_skipped
            if 0 < _count_relevant(gains) < num_candidates:
                queries.append(Query(text, gains))
        if not queries:
            found = f"none of its {len(judged)} queries has both a relevant and an irrelevant document to rank"
            hint = "give the queries negatives, hold out more rows, or score only the loss with `evaluate.tasks=[]`"
            raise DataError("data.eval", found, hint=hint)
        return queries, list(corpus)

    def score_ranking(self, query: Query, ranking: Sequence[str]) -> dict[str, float]:
        """The scores of `query`, whose best documents are `ranking`: at least `depth` of them, if there are as many."""
        from lmray.data.retrieval import MIN_RELEVANCE

        gains = [query.gains.get(text, 0.0) for text in ranking]
        hits = [gain >= MIN_RELEVANCE for gain in gains]
        num_relevant = _count_relevant(query.gains)
        scores = {f"recall_at_{k}": sum(hits[:k]) / min(k, num_relevant) for k in self.k}
        scores["mrr"] = 1 / (hits.index(True) + 1) if any(hits[:CUTOFF]) else 0.0
        return scores | {"ndcg_at_10": _discount(gains) / _discount(sorted(query.gains.values(), reverse=True))}

    def score_chance(self, query: Query, num_candidates: int) -> dict[str, float]:
        """The mean of `score_ranking` over all orders of `num_candidates` documents, among which are the query's."""
        num_relevant = _count_relevant(query.gains)
        share = num_relevant / num_candidates
        scores = {f"recall_at_{k}": min(k, num_candidates) * share / min(k, num_relevant) for k in self.k}

        depth = min(CUTOFF, num_candidates)
        scores["mrr"] = 0.0
        none_yet = 1.0  # the probability that no earlier rank has a relevant document
        for rank in range(1, depth + 1):
            hit = min(1.0, num_relevant / (num_candidates - rank + 1))
            scores["mrr"] += none_yet * hit / rank
            none_yet *= 1 - hit

        mean_gain = sum(query.gains.values()) / num_candidates
        scores["ndcg_at_10"] = _discount([mean_gain] * depth) / _discount(sorted(query.gains.values(), reverse=True))
        return scores

    @property
    def depth(self) -> int:
        return max(CUTOFF, *self.k)

    def _read_corpus(self, train: Sequence[Example]) -> Sequence[Example]:
        from lmray.data.retrieval import read_corpus

        return train if self.corpus is None else read_corpus(self.corpus)

    def _sample_corpus(self, train: Sequence[Example]) -> Sequence[Example]:
        rows = self._read_corpus(train)
        if len(rows) <= self.max_corpus_rows:
            return rows
        logger.warning(f"retrieval: {self.max_corpus_rows} of {len(rows)} corpus rows are used (`max_corpus_rows`)")
        return [rows[index * len(rows) // self.max_corpus_rows] for index in range(self.max_corpus_rows)]


def _count_relevant(gains: Mapping[str, float]) -> int:
    from lmray.data.retrieval import MIN_RELEVANCE

    return sum(gain >= MIN_RELEVANCE for gain in gains.values())


def _discount(gains: Sequence[float]) -> float:
    return sum(gain / math.log2(rank + 1) for rank, gain in enumerate(gains[:CUTOFF], start=1))
