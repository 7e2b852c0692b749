"""The registry of metric names."""

from __future__ import annotations

import pytest

from lmray.store.metrics.names import METRICS, get_metric, is_metric


def test_base_metric_resolves_to_eval_metric():
    assert get_metric("base.loss") is METRICS["eval.loss"]
    assert get_metric("eval.loss") is METRICS["eval.loss"]


def test_benchmark_metrics_match_patterns():
    better = {
        "eval.lm_eval.arc_easy.acc": "max",
        "base.lm_eval.gsm8k.exact_match.strict-match": "max",
        "eval.lm_eval.wikitext.word_perplexity": "min",
        "eval.lm_eval.lambada.perplexity": "min",
        "eval.lm_eval.wikitext.bits_per_byte": "min",
        "eval.lm_eval.wmt16.ter": "min",
        "eval.lm_eval.arc_easy.acc_stderr": "",
    }
    assert {name: get_metric(name).better for name in better} == better
    assert "Standard error" in get_metric("base.lm_eval.gsm8k.exact_match.strict-match_stderr").help


@pytest.mark.parametrize(
    "name", ["eval.lm_eval", "eval.lm_eval.acc", "train.lm_eval.a.b", "train.los", "base.nothing", "loss", ""]
)
def test_unknown_name_is_no_metric_and_has_no_direction(name):
    assert not is_metric(name) and not get_metric(name).better
