"""The verdict: whether a version may go to production, as a pure function of what is stored with it.

`lmray.serve.promotion` reads the evidence from the store, and every way to production goes through it. A run's summary
judges its result here too, so this module imports no library.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from lmray.errors import ArtifactError
from lmray.evaluate.baseline_report import MOST_FREQUENT_LABEL, get_baselines
from lmray.evaluate.headline import choose_headline_metric, label_metric
from lmray.result_details import ModelDetails
from lmray.store.artifacts.overview import ScoreChange
from lmray.store.metrics.names import get_metric

if TYPE_CHECKING:
    from lmray.evaluate.confidence import TaskScores

ACCURACY = "eval.accuracy"
MACRO_F1 = "eval.macro_f1"
ROUNDING = 1e-9
"""Scores that differ by less are equal. The same score may have been summed in another order."""

Metrics = Mapping[str, float]


class PromotionRefusedError(ArtifactError):
    """The verdict keeps a version out of production."""


@dataclass(frozen=True)
class Evidence:
    """What is known of a version."""

    metrics: Metrics
    """The metrics that it was registered with."""
    origin: Mapping[str, Any]
    """Its origin, with the entries of `describe_comparisons`."""
    evaluations: Sequence[Metrics] = ()
    """The metrics of its later evaluations, newest first."""
    gate_refusals: Sequence[str] = ()
    """A sentence for each gate that has refused it, and has not passed it since."""
    failed_check: str | None = None
    """How its saved files have differed from the model that was trained."""
    change: ScoreChange | None = None
    """Its main score beside that of the version in production."""
    replaces_compressed: bool = False
    """Whether production is pruned or quantized too, and is no larger."""


def find_objections(evidence: Evidence) -> list[str]:
    """Returns a sentence for each reason to keep the version out of production. Without any, it may go there."""
    objections = list(evidence.gate_refusals)
    if evidence.failed_check is not None:
        objections.append(f"its saved model failed its check: {evidence.failed_check}")

    # A run that is ended again may score the same version anew, on the rows of the comparisons in its origin. No other
    # evaluation has the loss of training.
    metrics = next((metrics for metrics in evidence.evaluations if "train.loss" in metrics), evidence.metrics)
    found = [
        _find_zero_score([evidence.metrics, *evidence.evaluations]),
        _find_unbeaten_label(metrics, evidence.origin),
    ]

    # A job that prunes or quantizes gives up some of the score for a smaller model.
    is_compressed = evidence.origin.get("is_compressed", False)
    if not is_compressed:
        found.append(_find_loss_against_base(metrics, evidence.origin))
    if not is_compressed or evidence.replaces_compressed:
        found.append(_find_loss_against_production(evidence.change))
    return [*objections, *filter(None, found)]


def _find_zero_score(measurements: Sequence[Metrics]) -> str | None:
    """A 0 beside other values of the same score says more about its rows than about the version."""
    scores = {name: value for metrics in reversed(measurements) for name, value in metrics.items()}
    name = choose_headline_metric(scores)
    if name is None or get_metric(name).better != "max":
        return None
    if any(metrics.get(name) for metrics in measurements):
        return None
    return f"its {label_metric(name)} is 0"


def _find_unbeaten_label(metrics: Metrics, origin: Mapping[str, Any]) -> str | None:
    """With a rare label, a useful model may have a lower accuracy than a constant answer. Its macro F1 is higher."""
    constant = origin.get("most_frequent_label", {})
    names = [name for name in (ACCURACY, MACRO_F1) if name in metrics and name in constant]
    if not names or any(metrics[name] > constant[name] + ROUNDING for name in names):
        return None
    scores = ", ".join(f"{label_metric(name)} {metrics[name]:.4g} against {constant[name]:.4g}" for name in names)
    return f"it does not beat the {MOST_FREQUENT_LABEL}: {scores}"


def _find_loss_against_base(metrics: Metrics, origin: Mapping[str, Any]) -> str | None:
    name = choose_headline_metric(metrics)
    if name is None or name not in origin.get("base_margins", {}) or _name_base(name) not in metrics:
        return None

    base = metrics[_name_base(name)]
    loss = base - metrics[name] if get_metric(name).better == "max" else metrics[name] - base
    if not loss > origin["base_margins"][name] + ROUNDING:
        return None
    scores = f"{label_metric(name)} {metrics[name]:.4g} against {base:.4g}"
    return f"it is worse than its base model, beyond the 95 % interval: {scores}"


def _find_loss_against_production(change: ScoreChange | None) -> str | None:
    if change is None or not change.is_worse:
        return None
    assert change.old is not None and change.new is not None
    scores = f"{label_metric(change.new.metric)} {change.new.value:.4g} against {change.old.value:.4g}"
    return f"it is worse than {change.old_version} in production, beyond the 95 % interval: {scores}"


def _name_base(metric: str) -> str:
    return metric.replace("eval.", "base.", 1)


def describe_comparisons(details: ModelDetails, metrics: Metrics, scores: TaskScores = ()) -> dict[str, Any]:
    """Returns the entries of a version's `origin` that its verdict needs, since the version outlives its run.

    Args:
        details: The details of the run's result, with its intervals and baselines.
        metrics: The metrics of that result.
        scores: The scores of each row. They stand in for the baselines, which a sweep's trial does not have.
    """
    baselines = get_baselines(details)
    if baselines is not None and MOST_FREQUENT_LABEL in baselines["scores"]:
        constant = baselines["scores"][MOST_FREQUENT_LABEL]["metrics"]
    else:
        constant = _score_most_frequent_label(scores)

    scheme = (details.quantize or {}).get("quantize")
    entries = {
        "most_frequent_label": {name: constant[name] for name in (ACCURACY, MACRO_F1) if name in constant},
        "base_margins": _measure_base_margins(details, metrics),
        "is_compressed": details.is_pruned or scheme not in (None, "merged"),
    }
    return {name: value for name, value in entries.items() if value}


def _score_most_frequent_label(scores: TaskScores) -> dict[str, float]:
    """The scores of always answering the most frequent label of the scored rows. Empty if no task scores labels."""
    for _, rows in scores:
        if rows and not rows[0].scores.keys().isdisjoint(("accuracy", "macro_f1")):
            counts = Counter(row.expected.strip() for row in rows)
            share = max(counts.values()) / len(rows)

            # That label has the precision `share` and the recall 1. Every other label has an F1 of 0.
            return {ACCURACY: share, MACRO_F1: 2 * share / (1 + share) / len(counts)}
    return {}


def _measure_base_margins(details: ModelDetails, metrics: Metrics) -> dict[str, float]:
    """For the main score, by how much the model may be worse than its base model by chance. Empty if the base model
    lacks that score, or if the score has no interval."""
    name = choose_headline_metric(metrics)
    if name is None or _name_base(name) not in metrics or not get_metric(name).better:
        return {}
    own_end, base_end = ("high", "low") if get_metric(name).better == "max" else ("low", "high")

    if delta := details.deltas.get("tuned", {}).get(name):
        return {name: abs(delta[own_end] - delta["delta"])} if delta["low"] < delta["high"] else {}

    # A federation and a method's own validation have no paired interval.
    own = details.intervals.get("tuned", {}).get(name)
    if own is None:
        return {}
    margin = abs(own[own_end] - metrics[name])
    if base := details.intervals.get("base", {}).get(name):
        margin += abs(base[base_end] - metrics[_name_base(name)])
    return {name: margin}
