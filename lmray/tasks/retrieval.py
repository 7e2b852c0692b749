"""Retrieval quality of an embedder or a reranker: recall@k, MRR and nDCG@10 of each validation query.

Thakur et al., "BEIR", arXiv 2104.08663, section 3.3 and appendix G (capped recall). A label is its document's gain.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Annotated

from pydantic import Field

from lmray.config import HoldsPath
from lmray.data.base import Example
from lmray.data.examples import read_examples
from lmray.data.retrieval import Query, get_query, list_documents, map_source
from lmray.data.spec import DataSource, DataSpec
from lmray.errors import DataError
from lmray.logs import get_logger
from lmray.tasks.base import Task

CUTOFF = 10
MIN_RELEVANCE = 0.5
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
    metrics = ("recall_at_*", "mrr", "ndcg_at_10")

    def for_examples(self, examples: Sequence[Example]) -> Retrieval:
        """Raises DataError for rows that are not queries, or that mix documents and classes."""
        for example in examples:
            get_query(example)
            if example.is_class != examples[0].is_class:
                raise DataError(
                    example.where, "mixes texts with classes and queries with documents in one validation set"
                )
        return self

    def check(self) -> None:
        self._read_corpus(())

    def build_queries(self, held_out: Sequence[Example], train: Sequence[Example]) -> tuple[list[Query], list[str]]:
        """The distinct queries that have a relevant document, and the corpus. Raises DataError if there is none."""
        rows = self._read_corpus(train)
        if len(rows) > self.max_corpus_rows:
            logger.warning(f"retrieval: {self.max_corpus_rows} of {len(rows)} corpus rows are used (`max_corpus_rows`)")
            rows = [rows[index * len(rows) // self.max_corpus_rows] for index in range(self.max_corpus_rows)]
        corpus = dict[str, None]()
        classes = dict[str, dict[str, float]]()
        judged = dict[str, dict[str, float]]()
        for row in (*(row for row in held_out if not row.is_class), *rows):
            if row.text:
                texts = [row.text]
            elif row.is_class:
                texts = [get_query(row)]
            else:
                texts = [text for text, _ in list_documents(row)]
            corpus |= dict.fromkeys(texts)
            if row.is_class:
                classes.setdefault(row.completion, {})[get_query(row)] = 1.0
        for row in held_out:
            gains = judged.setdefault(get_query(row), {})
            documents = classes.get(row.completion, {}).items() if row.is_class else list_documents(row)
            for text, gain in documents:
                gains[text] = max(gain, gains.get(text, 0.0))
            if row.is_class:
                gains.pop(get_query(row), None)
        queries = [
            Query(text, gains) for text, gains in judged.items() if max(gains.values(), default=0) >= MIN_RELEVANCE
        ]
        if not queries:
            raise DataError("data.eval", "has no query with a relevant document", hint="hold out more rows")
        if len(queries) < len(judged):
            logger.warning(
                f"retrieval: {len(judged) - len(queries)} queries have no relevant document, and are left out"
            )
        return queries, list(corpus)

    def score_ranking(self, query: Query, ranking: Sequence[str]) -> dict[str, float]:
        """The scores of `query`, whose best documents are `ranking`: at least `depth` of them, if there are as many."""
        gains = [query.gains.get(text, 0.0) for text in ranking]
        hits = [gain >= MIN_RELEVANCE for gain in gains]
        num_relevant = sum(gain >= MIN_RELEVANCE for gain in query.gains.values())
        scores = {f"recall_at_{k}": sum(hits[:k]) / min(k, num_relevant) for k in self.k}
        scores["mrr"] = 1 / (hits.index(True) + 1) if any(hits[:CUTOFF]) else 0.0
        return scores | {"ndcg_at_10": _discount(gains) / _discount(sorted(query.gains.values(), reverse=True))}

    @property
    def depth(self) -> int:
        return max(CUTOFF, *self.k)

    def _read_corpus(self, train: Sequence[Example]) -> Sequence[Example]:
        if self.corpus is None:
            return train
        return read_examples(DataSpec(train=(map_source(DataSource(source=self.corpus)),))).train


def _discount(gains: Sequence[float]) -> float:
    return sum(gain / math.log2(rank + 1) for rank, gain in enumerate(gains[:CUTOFF], start=1))
