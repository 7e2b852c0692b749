"""Runs an evaluation with and without an engine, and compares all that they report."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import pytest

from lmray.context import LocalContext
from lmray.evaluate.completions import read_completions
from lmray.evaluate.program import evaluate
from lmray.job import EvaluateJob
from lmray.store.storage.store import run_folder


def run(job: EvaluateJob, scratch: Path) -> tuple[dict[str, Any], dict[str, Any]]:
    """The result's details, and the completions by label."""
    result = evaluate(job, LocalContext(run_folder(job), scratch=scratch))
    return dict(result.details), read_completions(run_folder(job))


def to_nats(metrics: dict[str, float]) -> dict[str, float]:
    """A perplexity's relative error is that of its loss times the loss."""
    return {name: math.log(value) if name.endswith("perplexity") else value for name, value in metrics.items()}


def assert_same_results(found: tuple[dict[str, Any], dict[str, Any]], expected: tuple[dict[str, Any], dict[str, Any]]):
    assert list(found[0]["targets"]) == list(expected[0]["targets"])
    for label, metrics in expected[0]["targets"].items():
        assert to_nats(found[0]["targets"][label]) == pytest.approx(to_nats(metrics), rel=1e-5), label
        for one, other in zip(found[1][label], expected[1][label], strict=True):
            assert (one.answer, one.scores) == (other.answer, other.scores)
            assert one.log_likelihoods == pytest.approx(other.log_likelihoods, abs=1e-4)
    for label, deltas in expected[0]["deltas"].items():
        assert found[0]["deltas"][label]["eval.loss"] == pytest.approx(deltas["eval.loss"], abs=1e-4)
    losses = [metrics["eval.loss"] for metrics in expected[0]["targets"].values()]
    assert len({round(loss, 2) for loss in losses}) == len(losses), "adapters that do not show prove nothing"
