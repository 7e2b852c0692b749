"""The scores of a ranking, and what is searched."""

from __future__ import annotations

import math

import pytest

from lmray.data.base import DataRow
from lmray.data.mappings.retrieval import Retrieval as Mapping
from lmray.data.retrieval import Query
from lmray.tasks.retrieval import Retrieval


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
