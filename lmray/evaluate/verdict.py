"""The verdict: whether a version may go to production, as a pure function of what is stored with it.

`lmray.serve.promotion` reads the evidence from the store, and every way to production goes through it. A run's summary
judges its result here too, so this module imports no library.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from lmray.errors import ArtifactError
from lmray.evaluate.baseline_report import MOST_FREQUENT_LABEL, get_baselines
from lmray.evaluate.headline import choose_headline_metric, label_metric
from lmray.result_details import ModelDetails
from lmray.store.artifacts.evaluations import Intervals, Scores
from lmray.store.artifacts.overview import ScoreChange, get_plugin_score, list_main_metrics
from lmray.store.metrics.names import UNQUANTIZED_PREFIX, get_metric

if TYPE_CHECKING:
    from lmray.evaluate.confidence import TaskScores
    from lmray.job.gate import Gate

ACCURACY = "eval.accuracy"
MACRO_F1 = "eval.macro_f1"
BASE_MODEL = "base model"
"""A key of `Scores.differences`, as `MOST_FREQUENT_LABEL` is."""
PRODUCTION = "production"
"""The only stage that the verdict guards."""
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
    evaluations: Sequence[Scores] = ()
    """The scores of its later evaluations on unseen rows, newest first."""
    gate_refusals: Sequence[str] = ()
    """A sentence for each gate that has refused it, and has not passed it since."""
    failed_check: str | None = None
    """How its saved files have differed from the model that was trained."""
    change: ScoreChange | None = None
    """Its main score beside that of the version in production, or of an earlier one; see `is_former`."""
    is_former: bool = False
    """Whether `change` is against a version that has left production since."""
    limits: Sequence[Gate] = ()
    """The gates that it has passed, and the constraints of its sweep."""
    replaces_compressed: bool = False
    """Whether the other version of `change` is pruned or quantized too, and is no larger."""


def find_objections(evidence: Evidence) -> list[str]:
    """Returns a sentence for each reason to keep the version out of production. Without any, it may go there."""
    objections = list(evidence.gate_refusals)
    if evidence.failed_check is not None:
        objections.append(f"its saved model failed its check: {evidence.failed_check}")

    trained = _select_trained(evidence)
    later = evidence.evaluations
    main = _choose_main_metric(evidence, [trained, *later])
    find_loss = partial(_find_loss_against_base, evidence)
    found = [
        _find_zero_score(evidence),
        _judge(_find_unbeaten_label, trained, later, lambda scores: MOST_FREQUENT_LABEL in scores.differences),
        _judge(find_loss, trained, later, lambda scores: main in _get_base_deltas(scores)),
        _find_loss_against_production(evidence),
    ]
    return [*objections, *filter(None, found)]


def _select_trained(evidence: Evidence) -> Scores:
    """The scores of the last ending of the version's run. No other evaluation has the loss of training."""
    ending = next((one for one in evidence.evaluations if "train.loss" in one.metrics), Scores(evidence.metrics))
    return replace(ending, differences={**list_differences(ending.metrics, evidence.origin), **ending.differences})


def _judge(
    find: Callable[[Scores], str | None], trained: Scores, later: Sequence[Scores], compares: Callable[[Scores], bool]
) -> str | None:
    """The objection that `find` has to the training's scores. If they lack the comparison, or count seen rows, the
    `later` evaluations stand in. All of those must object, since one may be of rows that the model is not meant for."""
    objections = [find(scores) for scores in later if compares(scores)]
    if not objections or (compares(trained) and not trained.has_seen_rows):
        return find(trained)
    return objections[0] if all(objections) else None


def _choose_main_metric(evidence: Evidence, measurements: Sequence[Scores]) -> str | None:
    metrics = {name: value for one in measurements[::-1] for name, value in one.metrics.items()}
    recorded = (name for name in get_plugin_score(evidence.origin) if name in metrics)
    return next(recorded, choose_headline_metric(metrics))


def _get_direction(evidence: Evidence, name: str) -> str:
    """`min` or `max`. Empty for the score of a plug-in that is not loaded, unless the version has recorded it."""
    return get_plugin_score(evidence.origin).get(name, get_metric(name).better)


def _find_zero_score(evidence: Evidence) -> str | None:
    """A 0 beside other values of the same score says more about its rows than about the version. A score of seen rows
    is no such value."""
    registered = Scores(evidence.metrics)
    later = evidence.evaluations
    name = _choose_main_metric(evidence, [registered, *later])
    if name is None or _get_direction(evidence, name) != "max":
        return None

    values = [one.metrics[name] for one in later if name in one.metrics]
    if name in registered.metrics and not (values and registered.has_seen_rows):
        values.append(registered.metrics[name])
    return None if any(values) else f"its {label_metric(name)} is 0"


def _find_unbeaten_label(scores: Scores) -> str | None:
    """With a rare label, a useful model may have a lower accuracy than a constant answer. Its macro F1 is higher."""
    deltas = scores.differences.get(MOST_FREQUENT_LABEL, {})
    if not deltas or any(one["delta"] > ROUNDING for one in deltas.values()):
        return None
    described = ", ".join(_describe_scores(name, scores, one["delta"]) for name, one in sorted(deltas.items()))
    return f"it does not beat the {MOST_FREQUENT_LABEL}: {described}"


def is_compressed(origin: Mapping[str, Any]) -> bool:
    """Whether the version with this `origin` is pruned or quantized."""
    return "pruned_share" in origin or "quantization_limit" in origin


def _compute_allowed_loss(evidence: Evidence, name: str, rival: str, rival_score: float) -> float:
    """By how much the job has allowed the score `name` to be worse than that of `rival`, for a smaller model.

    Pruning may cost the share of the score that it takes of the weights. Quantizing may cost what it is measured to
    cost, or else the share that its accuracy check allows. A gate or a constraint may allow more.
    """
    origin = evidence.origin
    if not is_compressed(origin):
        return 0.0

    sign = 1 if _get_direction(evidence, name) == "min" else -1
    kept_share = 1 - origin.get("pruned_share", 0.0)
    cost = 0.0
    unquantized = name.replace("eval.", UNQUANTIZED_PREFIX, 1)
    digests = origin.get("score_digests", {})  # the loss before quantizing may be the method's own
    if {name, unquantized} <= evidence.metrics.keys() and digests.get(unquantized) == digests.get(name):
        cost = max(0.0, sign * (evidence.metrics[name] - evidence.metrics[unquantized]))
    else:
        kept_share *= 1 - origin.get("quantization_limit", 0.0)

    if name.endswith("loss"):  # the share is then of a token's probability
        allowed = cost - math.log(kept_share)
    else:
        allowed = cost + (1 - kept_share) * abs(rival_score)

    for gate in (gate for gate in evidence.limits if gate.metric == name):
        if (gate.base and rival == BASE_MODEL) or (gate.production and rival == PRODUCTION):
            allowed = max(allowed, sign * gate.number)
        elif not gate.base and not gate.production and gate.number:  # the default gate `> 0` states no limit
            allowed = max(allowed, sign * (gate.number - rival_score))
    return allowed


def _describe_allowed_loss(allowed: float) -> str:
    return f"; its pruning or quantizing allows a loss of only {allowed:.3g}" if allowed > ROUNDING else ""


def _find_loss_against_base(evidence: Evidence, scores: Scores) -> str | None:
    for name, one in _get_base_deltas(scores).items():
        direction = _get_direction(evidence, name)
        least_loss = -one["high"] if direction == "max" else one["low"]
        allowed = _compute_allowed_loss(evidence, name, BASE_MODEL, scores.metrics[name] - one["delta"])
        if direction and least_loss > allowed + ROUNDING:
            described = _describe_scores(name, scores, one["delta"]) + _describe_allowed_loss(allowed)
            return f"it is worse than its base model, beyond the 95 % interval: {described}"
    return None


def _get_base_deltas(scores: Scores) -> Intervals:
    return scores.differences.get(BASE_MODEL, {})


def _describe_scores(name: str, scores: Scores, delta: float) -> str:
    value = scores.metrics[name]
    return f"{label_metric(name)} {value:.4g} against {value - delta:.4g}"


def _find_loss_against_production(evidence: Evidence) -> str | None:
    change = evidence.change
    if change is None or not change.is_worse:
        return None
    assert change.old is not None and change.new is not None and change.interval is not None
    name = change.new.metric
    allowed = 0.0
    if not evidence.replaces_compressed:
        allowed = _compute_allowed_loss(evidence, name, PRODUCTION, change.old.value)
    if min(map(abs, change.interval)) <= allowed:
        return None

    scores = f"{label_metric(name)} {change.new.value:.4g} against {change.old.value:.4g}"
    found = f"beyond the 95 % interval: {scores}{_describe_allowed_loss(allowed)}"
    if not evidence.is_former:
        return f"it is worse than {change.old_version} in production, {found}"
    command = f"lmray evaluate {change.new_version.partition('@')[0]}@{PRODUCTION} {change.new_version} --data FILE"
    return f"it is worse than {change.old_version}, which was in production, {found}; `{command}` compares it anew"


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

    plugin_score = {}
    main = choose_headline_metric(metrics)
    if main is not None and main not in list_main_metrics(metrics, {}) and get_metric(main).better:
        plugin_score[main] = get_metric(main).better

    entries = {
        "most_frequent_label": {name: constant[name] for name in (ACCURACY, MACRO_F1) if name in constant},
        "base_margins": _measure_base_margins(details, metrics),
        "plugin_score": plugin_score,
    }
    return {name: value for name, value in entries.items() if value}


def list_differences(metrics: Metrics, comparisons: Mapping[str, Any]) -> dict[str, Intervals]:
    """The entries of `describe_comparisons` as `Scores.differences`, the form in which an evaluation records them."""
    constant = comparisons.get("most_frequent_label", {})
    of_label = {name: {"delta": metrics[name] - value} for name, value in constant.items() if name in metrics}

    of_base = {}
    name = choose_headline_metric(metrics)
    margins = comparisons.get("base_margins", {})
    if name is not None and name in margins and _name_base(name) in metrics:
        delta = metrics[name] - metrics[_name_base(name)]
        of_base[name] = {"delta": delta, "low": delta - margins[name], "high": delta + margins[name]}
    return {rival: deltas for rival, deltas in ((MOST_FREQUENT_LABEL, of_label), (BASE_MODEL, of_base)) if deltas}


def compare_evaluated(metrics: Metrics, scores: TaskScores, base: Metrics, deltas: Intervals) -> dict[str, Intervals]:
    """`list_differences` for a version in an evaluation job.

    Args:
        metrics: The version's metrics.
        scores: Its scores of each row.
        base: The metrics of its own base model. Empty if the job has not scored that.
        deltas: The paired intervals of its scores minus those of `base`.
    """
    metrics = {**metrics, **{_name_base(name): value for name, value in base.items() if name.startswith("eval.")}}
    comparisons = describe_comparisons(ModelDetails(deltas={"tuned": deltas}), metrics, scores)
    if comparisons.get("most_frequent_label", {}).get(ACCURACY) == 1:  # nothing beats it on a file of one label
        del comparisons["most_frequent_label"]
    return list_differences(metrics, comparisons)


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
