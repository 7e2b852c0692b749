"""How rankings are made and shown."""

from __future__ import annotations

from unittest.mock import MagicMock

import pytest
import torch

from lmray.data.retrieval import Query
from lmray.evaluate.metric_table import select_table_metrics
from lmray.evaluate.retrieval import _rerank


@pytest.mark.parametrize("logit", [0.0, torch.nan])
def test_a_reranker_that_tells_nothing_apart_ranks_the_positive_last(logit):
    query = Query("ask", {"good": 1.0, "bad": 0.0})
    assert _rerank(MagicMock(), lambda name, inputs: torch.full((2, 1), logit), [query]) == [["bad", "good"]]


def test_only_the_chance_of_another_metric_gets_no_row():
    metrics = {"eval.mrr": 0.5, "eval.mrr_chance": 0.2, "eval.win_chance": 0.7}
    assert select_table_metrics(metrics) == ["eval.mrr", "eval.win_chance"]
