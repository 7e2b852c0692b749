"""The scores of a ranking, and what is searched."""

from __future__ import annotations

import math
from itertools import permutations
from statistics import fmean

import pytest

from lmray.components.tasks.retrieval import Retrieval
from lmray.data.base import DataRow
from lmray.data.mappings.retrieval import Retrieval as Mapping
from lmray.data.retrieval import Query
from lmray.errors import DataError


def read(mapping, *rows):
    return [mapping.to_example(DataRow("row", dict(zip(("query", "positive"), row, strict=True)))) for row in rows]


def test_scores_of_a_ranking():
    scores = Retrieval(k=(1, 2, 10)).score_ranking(Query("q", {"a": 1.0, "b": 0.5, "c": 0.0}), ["c", "b", "x", "a"])
    ndcg = (0.5 / math.log2(3) + 1 / math.log2(5)) / (1 + 0.5 / math.log2(3))
    expected = {"recall_at_1": 0, "recall_at_2": 0.5, "recall_at_10": 1, "mrr": 0.5, "ndcg_at_10": ndcg}
    assert scores == pytest.approx(expected)
    assert set(Retrieval().score_ranking(Query("q", {"a": 1.0}), [*"0123456789a"]).values()) == {0}


def test_a_query_has_all_its_positives_and_searches_the_training_documents_too():
    queries, corpus = Retrieval().build_queries(read(Mapping(), "qa", "qb", "rb"), read(Mapping(), "sc", "ta"))
    assert queries == [Query("q", {"a": 1, "b": 1}), Query("r", {"b": 1})] and corpus == ["a", "b", "c"]


def test_a_text_with_a_class_searches_the_training_texts_and_never_finds_itself():
    mapping = Mapping(document=None, label="positive")
    queries, corpus = Retrieval().build_queries(read(mapping, "a1", "q2", "r3"), read(mapping, "a1", "b1", "c2"))
    assert queries == [Query("a", {"b": 1}), Query("q", {"c": 1})] and corpus == ["a", "b", "c"]


@pytest.mark.parametrize("gains", [{"a": 1.0}, {"a": 1.0, "b": 0.5, "c": 0.25}, dict.fromkeys("abcd", 1.0)])
def test_chance_is_the_mean_over_all_rankings(gains):
    task = Retrieval(k=(1, 2, 10))
    query = Query("q", gains)
    scores = [task.score_ranking(query, ranking) for ranking in permutations("abcde")]
    assert task.score_chance(query, 5) == pytest.approx(
        {name: fmean(one[name] for one in scores) for name in scores[0]}
    )


def test_chance_counts_only_the_first_ten_ranks():
    query = Query("q", {"a": 1.0})
    scores = [Retrieval().score_ranking(query, ["x"] * rank + ["a"]) for rank in range(30)]
    expected = {name: fmean(one[name] for one in scores) for name in scores[0]}
    assert Retrieval().score_chance(query, 30) == pytest.approx(expected)


def test_queries_that_cannot_be_ranked_wrongly_are_left_out():
    mapping = Mapping(label="label")
    cells = [("q", "a", 1), ("q", "b", 0), ("r", "a", 1), ("s", "a", 1), ("s", "b", 0.5), ("t", "a", 0)]
    rows = [mapping.to_example(DataRow("row", {"query": q, "positive": d, "label": label})) for q, d, label in cells]
    assert [query.text for query in Retrieval().build_queries(rows, (), is_reranker=True)[0]] == ["q"]
    assert [query.text for query in Retrieval().build_queries(rows, ())[0]] == ["q", "r"]  # `r` searches `b` too
    with pytest.raises(DataError, match="none of its 3 queries"):
        Retrieval().build_queries(rows[2:], (), is_reranker=True)
