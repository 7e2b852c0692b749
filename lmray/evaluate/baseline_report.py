"""The comparison with the baselines as a result stores it, and as reports and summaries word it.

The client prints results with it, so it imports no library.
"""

from __future__ import annotations

import math
import shlex
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, NotRequired, TypedDict, cast

from lmray.evaluate.headline import label_metric
from lmray.evaluate.metric_table import format_delta, format_metric, select_table_metrics
from lmray.evaluate.suspect_labels import SUSPECTS_FILE, render_suspect_labels
from lmray.result_details import Details, EvaluationDetails, parse_details
from lmray.store.metrics.names import get_metric
from lmray.store.metrics.page import (
    Cell,
    number_cell,
    render_heading,
    render_paragraph,
    render_preformatted,
    render_table,
)
from lmray.store.run_folder import RunFolder

if TYPE_CHECKING:
    from lmray.context import Result

MOST_FREQUENT_LABEL = "most frequent label"
LINEAR_CLASSIFIER = "linear classifier"
NEAREST_ROW = "nearest training row"
BETTER = "better"
NOT_DISTINGUISHABLE = "not distinguishable"
WORSE = "worse"
NEXT_RUN_START = '<div id="next-run">'
Bounds = Mapping[str, Mapping[str, float]]
"""By metric, the fields of a `ScoreInterval` or a `MetricDelta` of `lmray.evaluate.confidence`."""


class BaselineScores(TypedDict):
    """One baseline's scores, and how each model compares with them."""

    metrics: Mapping[str, float]
    intervals: Bounds
    deltas: Mapping[str, Bounds]
    """By the label of a model, its scores less the baseline's."""
    metric: str
    """The metric that `verdicts` are about."""
    verdicts: Mapping[str, str]
    """By the label of a model, whether it is `better`, `not distinguishable` or `worse`."""
    num_fitted: int
    is_sample: bool
    """Whether the `num_fitted` training rows are only a sample, because the data is large."""


class NextRun(TypedDict):
    """What to try next, as overrides of the run's job."""

    purpose: str
    overrides: dict[str, str]


class SuspectCounts(TypedDict):
    num_checked: int
    num_contradicted: int
    """The training rows for which the classifier prefers another label."""


class UnseenRows(TypedDict):
    """The rows of a comparison from which the rows that a model was trained on are left out."""

    num_rows: int
    num_seen: int
    metrics: Mapping[str, Mapping[str, float]]
    """By the label of a model, its scores on the `num_rows` other rows."""


class Baselines(TypedDict):
    """The entry `baselines` of a result's `details`. It has no text of the rows."""

    scores: dict[str, BaselineScores]
    failed: dict[str, str]
    """The error of each baseline that has failed."""
    notes: list[str]
    """Sentences on what the baselines were not fitted on, and on baselines that do not apply."""
    next: NotRequired[NextRun]
    embedder: NotRequired[NextRun]
    """The run of an embedder with a head, beside `next`, for a language model that decides."""
    suspects: NotRequired[SuspectCounts]
    unseen: NotRequired[UnseenRows]


class BaselineOutcome(TypedDict):
    """What a version records of a baseline, under `baselines` in its `origin`."""

    name: str
    metric: str
    value: float
    """The baseline's score."""
    verdict: str
    """That of the version against the baseline."""
    delta: Mapping[str, float] | None
    """The version's score less the baseline's, on the rows that it was not trained on."""


def list_outcomes(baselines: Baselines, target: str) -> list[BaselineOutcome]:
    outcomes = []
    for name, scores in baselines["scores"].items():
        metric = scores["metric"]
        outcome = BaselineOutcome(
            name=name,
            metric=metric,
            value=scores["metrics"][metric],
            verdict=scores["verdicts"][target],
            delta=scores["deltas"][target].get(metric),
        )
        outcomes.append(outcome)
    return outcomes


def describe_outcome(outcome: BaselineOutcome) -> str:
    relation = {BETTER: "better", WORSE: "worse"}.get(outcome["verdict"], "neither clearly better nor worse")
    text = f"{relation} than the {outcome['name']}"
    delta = outcome["delta"]
    if delta is None:
        return text
    scores = f"{outcome['value'] + delta['delta']:.4g} against {outcome['value']:.4g}"
    return f"{text}: {label_metric(outcome['metric'])} {scores}, on {delta['num_examples']:,} unseen rows"


def judge_difference(metric: str, delta: Mapping[str, float] | None) -> str:
    """Whether a model is better or worse than a baseline in `metric`, by the whole interval of their `delta`."""
    if delta is None or delta["low"] == delta["high"]:  # an interval without width would claim a certainty
        return NOT_DISTINGUISHABLE
    is_higher_better = get_metric(metric).better != "min"
    if delta["low"] > 0:
        return BETTER if is_higher_better else WORSE
    if delta["high"] < 0:
        return WORSE if is_higher_better else BETTER
    return NOT_DISTINGUISHABLE


def find_unbeaten(baselines: Baselines, target: str) -> str | None:
    """The strongest baseline that the model `target` is not clearly better than, if there is one."""

    def rank(name: str) -> tuple[bool, float]:
        scores = baselines["scores"][name]
        sign = -1 if get_metric(scores["metric"]).better == "min" else 1
        return scores["verdicts"][target] == WORSE, sign * scores["metrics"][scores["metric"]]

    unbeaten = [name for name, scores in baselines["scores"].items() if scores["verdicts"][target] != BETTER]
    return max(unbeaten, key=rank, default=None)


def is_perfect(scores: BaselineScores, target: str) -> bool:
    """Whether the model `target` has the highest possible score, so that no other training could beat the baseline."""
    metric = scores["metric"]
    delta = scores["deltas"][target].get(metric)
    if delta is None or (get_metric(metric).unit, get_metric(metric).better) != ("fraction", "max"):
        return False
    return math.isclose(scores["metrics"][metric] + delta["delta"], 1.0)


def describe_verdict(baselines: Baselines, target: str, subject: str) -> str | None:
    """A sentence on whether the model `target`, called `subject`, beats the baselines. None if none has a score."""
    if not baselines["scores"]:
        return None
    name = find_unbeaten(baselines, target)
    if name is None:
        verdict = f"{subject} beats the {' and the '.join(baselines['scores'])}"
        last = list(baselines["scores"].values())[-1]
        if last["is_sample"]:  # with all rows, the verdict might be another
            verdict += f", which had a sample of only {last['num_fitted']:,} training rows"
        return verdict

    scores = baselines["scores"][name]
    delta = scores["deltas"][target].get(scores["metric"])
    if scores["verdicts"][target] == WORSE:
        verdict = f"{subject} is worse than the {name}"
    else:
        verdict = f"{subject} is neither clearly better nor worse than the {name}"
    if delta is None:
        return verdict
    difference = f"{label_metric(scores['metric'])} {format_delta(delta)}"
    verdict = f"{verdict}: {difference}, on {delta['num_examples']:,} rows"
    if is_perfect(scores, target):
        verdict += "; its score is perfect, so only more or harder validation rows can tell them apart"
    return verdict


def list_next_runs(baselines: Baselines) -> list[NextRun]:
    """What to try next, the cheapest first."""
    return [next_run for next_run in (baselines.get("embedder"), baselines.get("next")) if next_run is not None]


def format_next_run(run: str, next_run: NextRun) -> str:
    """The command for `next_run`, on a machine that has the folder `run`."""
    overrides = [f"{key}={value}" for key, value in next_run["overrides"].items()]
    return shlex.join(["lmray", "run", f"{run}/{RunFolder.JOB}", *overrides])


def get_baselines(details: Details) -> Baselines | None:
    return cast(Baselines, details.baselines) or None


def list_baseline_facts(result: Result) -> list[tuple[str, str]]:
    """The lines of a summary, as labels with their texts. For an evaluation, they are about its last target."""
    details = parse_details(result.details)
    baselines = get_baselines(details)
    if baselines is None:
        return []
    target = "tuned"
    subject = "the tuned model"
    if isinstance(details, EvaluationDetails):
        target = list(details.targets)[-1]
        subject = target

    facts = []
    if baselines["scores"]:
        metric = next(iter(baselines["scores"].values()))["metric"]
        values = [f"{name} {format_metric(metric, one['metrics'])}" for name, one in baselines["scores"].items()]
        scope = label_metric(metric)
        if (unseen := baselines.get("unseen")) is not None:
            scope += f" on the {unseen['num_rows']:,} unseen rows"
            values.insert(0, f"{target} {format_metric(metric, unseen['metrics'][target])}")
        facts.append(("baselines", f"{scope}: {', '.join(values)}"))
        facts.append(("", describe_verdict(baselines, target, subject) or ""))
    for name, error in baselines["failed"].items():
        facts.append(("warning", f"the {name} failed: {error}"))

    suspects = baselines.get("suspects")
    if suspects is not None and suspects["num_contradicted"]:
        found = f"{suspects['num_contradicted']:,} of {suspects['num_checked']:,} training rows have a likelier label"
        facts.append(("suspects", f"{found}, ranked in {SUSPECTS_FILE}"))
    return facts


def render_training_baselines(result: Result | None, folder: Path) -> Iterator[str]:
    """The sections of the report on the training run in `folder`. None if its result has no baselines."""
    if result is None or (baselines := get_baselines(Details.from_json(result.details))) is None:
        return
    yield from _render_comparison(baselines, {"tuned": result.metrics}, {"tuned": "The tuned model"})

    if next_runs := list_next_runs(baselines):
        elsewhere = (
            "Run it where you started this run. On a cluster, add the overrides to the command that you submitted."
        )
        yield NEXT_RUN_START
        for next_run in next_runs:
            yield render_paragraph(f"To {next_run['purpose']}:")
            yield render_preformatted(format_next_run(result.run, next_run))
        yield render_paragraph(elsewhere, "quiet")
        yield "</div>"
    if (suspects := baselines.get("suspects")) is not None:
        yield from render_suspect_labels(folder, suspects["num_checked"])


def remove_next_run(html: str) -> str:
    """A training's report without the command to try next, for a reader who has neither its job file nor a shell."""
    before, _, rest = html.partition(NEXT_RUN_START)
    return before + rest.partition("</div>")[2]


def render_evaluation_baselines(details: EvaluationDetails) -> Iterator[str]:
    """The section of a comparison, if its job has training rows."""
    if baselines := get_baselines(details):
        yield from _render_comparison(baselines, details.targets, {label: label for label in details.targets})


def _render_comparison(
    baselines: Baselines, targets: Mapping[str, Mapping[str, float]], subjects: Mapping[str, str]
) -> Iterator[str]:
    yield render_heading("Baselines")
    for target, subject in subjects.items():
        if verdict := describe_verdict(baselines, target, subject):
            yield render_paragraph(f"{verdict}.", "good" if find_unbeaten(baselines, target) is None else "bad")

    if baselines["scores"]:
        if (unseen := baselines.get("unseen")) is not None:
            targets = unseen["metrics"]
            found = f"A model was trained on {unseen['num_seen']:,} of the scored rows"
            yield render_paragraph(f"{found}, so this comparison is on the other {unseen['num_rows']:,}.")
        yield _render_table(baselines["scores"], targets)
        fitted = ", ".join(f"{name} {scores['num_fitted']:,}" for name, scores in baselines["scores"].items())
        yield render_paragraph(
            "Small print: the model's score less the baseline's, on the same rows, with the 95 % confidence interval "
            f"from a paired bootstrap. Colored if the interval excludes zero. Training rows: {fitted}.",
            "quiet",
        )

    for name, error in baselines["failed"].items():
        yield render_paragraph(f"The {name} failed: {error}", "bad")
    yield from map(render_paragraph, baselines["notes"])


def _render_table(by_name: Mapping[str, BaselineScores], targets: Mapping[str, Mapping[str, float]]) -> str:
    """A row for each model, and for each baseline against each model."""
    first = next(iter(by_name.values()))
    names = sorted(select_table_metrics(first["metrics"]), key=lambda name: name != first["metric"])

    rows: list[list[str | Cell]] = []
    for label, metrics in targets.items():
        rows.append([label, *(number_cell(format_metric(name, metrics)) for name in names)])
    for baseline, scores in by_name.items():
        for label in targets:
            rows.append([baseline, *(_make_cell(name, scores, label) for name in names)])
    return render_table(rows, ("", *(number_cell(label_metric(name)) for name in names)))


def _make_cell(name: str, scores: BaselineScores, target: str) -> Cell:
    text = format_metric(name, scores["metrics"])
    delta = scores["deltas"][target].get(name)
    if delta is None:
        return number_cell(text)
    style = {BETTER: "good", WORSE: "bad"}.get(judge_difference(name, delta), "quiet")
    return number_cell(text, note=f"{target} {format_delta(delta)}", note_style=style)
