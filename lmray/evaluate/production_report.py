"""How a training's result compares with the version in production, as data and as text. It imports no heavy library."""

from __future__ import annotations

from typing import NotRequired, TypedDict, cast

from lmray.evaluate.headline import label_metric
from lmray.evaluate.metric_table import format_delta
from lmray.result_details import Details, ModelDetails, SweepDetails
from lmray.store.artifacts.evaluations import make_digest
from lmray.store.artifacts.overview import MainScore, PluginScore, ScoreChange, is_decline

COMPARISON_SETTINGS = make_digest(["comparison with production"])
"""Stands for the settings in the evaluations that a comparison records."""


class ComparedScore(TypedDict):
    """One metric of both versions, on the rows that neither version has seen."""

    metric: str
    production: float
    tuned: float
    interval: list[float] | None
    """The 95 % confidence interval of `tuned` minus `production`."""
    num_left_out: int
    """The validation rows that a version was trained on."""


class ProductionComparison(TypedDict):
    """The entry `production` of a result's details. It has a `score`, or else a `problem` and `arguments`."""

    version: str
    """`NAME@VERSION` of the version that was in production when the run ended."""
    score: NotRequired[ComparedScore]
    problem: NotRequired[str]
    arguments: NotRequired[list[str]]
    """The arguments of `lmray evaluate` that compare the versions."""


def get_production_comparison(details: Details) -> ProductionComparison | None:
    if not isinstance(details, ModelDetails | SweepDetails) or not details.production:
        return None
    return cast(ProductionComparison, details.production)


def to_score_change(comparison: ProductionComparison, version: str, plugin: PluginScore) -> ScoreChange | None:
    """The comparison of the result `version`, as its promotion would find it. None without an interval."""
    score = comparison.get("score")
    if score is None or score["interval"] is None:
        return None
    low, high = score["interval"]
    old = MainScore(score["metric"], score["production"])
    new = MainScore(score["metric"], score["tuned"])
    is_worse = is_decline(score["metric"], (low, high), plugin)
    return ScoreChange(comparison["version"], old, version, new, True, interval=(low, high), is_worse=is_worse)


def describe_production(comparison: ProductionComparison) -> str:
    """Such as `accuracy: faq@1a2b 0.7, tuned 0.9, difference +0.2 [+0.1, +0.3], on the same unseen rows`."""
    version = comparison["version"]
    score = comparison.get("score")
    if score is None:
        return f"{version} is not compared: {comparison.get('problem')}"

    low, high = score["interval"] or (0.0, 0.0)
    difference = format_delta({"delta": score["tuned"] - score["production"], "low": low, "high": high})
    values = f"{version} {score['production']:.4g}, tuned {score['tuned']:.4g}, difference {difference}"
    text = f"{label_metric(score['metric'])}: {values}, on the rows that neither has seen"
    if score["num_left_out"]:
        text += f" ({score['num_left_out']:,} are left out)"
    return text
