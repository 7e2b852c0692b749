"""A sweep's `report.html`: the answer, heat map, Pareto front, hyperparameters and loss curves. Also `sweep.png`."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from html import escape
from pathlib import Path

from matplotlib.figure import Figure

from lmray.common.units import human_seconds
from lmray.config.search import Space
from lmray.errors import ArtifactError
from lmray.job import SweepJob
from lmray.job.sweep import SPEED_METRIC
from lmray.store.metrics import page
from lmray.store.metrics.events import read_events
from lmray.store.metrics.names import get_metric
from lmray.store.metrics.page import Cell, number_cell
from lmray.store.metrics.plots import extract_series, render_png, smooth
from lmray.store.run_folder import RunFolder
from lmray.store.storage.files import write_atomic
from lmray.sweep.charts import (
    TrialMark,
    plot_curves,
    plot_heat_map,
    plot_hyperparameters,
    plot_scatter,
    plot_shares,
    render_chart,
)
from lmray.sweep.formatting import format_value, list_shown_metrics, tabulate_trials
from lmray.sweep.pareto import find_pareto_front, get_mean_metrics, pick_best
from lmray.sweep.phases import select_phase
from lmray.sweep.record import Trial
from lmray.sweep.sampler import compute_importances
from lmray.sweep.staged import RANK, RATE, SIZE
from lmray.sweep.summary import Summary, summarize_sweep
from lmray.train.record import read_record
from lmray.train.reporting.call import render_call_section

STYLE = """
.trial { cursor: pointer } svg.focused .trial { opacity: .12 } svg.focused .trial.on { opacity: 1 }
tr.on td { background: #fdf0ea }
svg { width: 100%; min-width: 36rem; height: auto } svg text { font-family: inherit !important }
.conclusion { font-size: 1.1rem; font-weight: 600 } .notes { padding-left: 1.2rem; font-size: .9rem }
.trials table { font-size: .86rem } .trials th { white-space: pre; vertical-align: bottom }
"""
SCRIPT = """
<script>
const marks = [...document.querySelectorAll("[data-name]")];
const highlight = id => {
  document.querySelectorAll("svg").forEach(svg => svg.classList.toggle("focused", id !== undefined));
  marks.forEach(mark => mark.classList.toggle("on", mark.dataset.name === id));
};
marks.forEach(mark => {
  mark.addEventListener("mouseenter", () => highlight(mark.dataset.name));
  mark.addEventListener("mouseleave", () => highlight());
});
</script>
"""
STATE_LABELS = {"finished": "finished", "stopped": "stopped early", "failed": "failed", "oom": "out of memory"}


def write_report(path: Path, job: SweepJob, trials: Sequence[Trial], *, is_over: bool = True) -> None:
    """Writes the report of `trials`, which must be ranked."""
    summary = summarize_sweep(job, trials, is_over=is_over)
    write_atomic(path, page.render_page(job.name, _render_body(path.parent, job, trials, summary), style=STYLE))


def write_plot(path: Path, job: SweepJob, trials: Sequence[Trial]) -> None:
    """Writes the report's chart of the first objective by hyperparameter, as a PNG."""
    figure = _plot_objective(job, trials, _make_marks(job, trials), next(iter(job.objectives)))
    figure.suptitle(f"{job.name}: {len(trials)} trials")
    write_atomic(path, render_png(figure))


def _render_body(folder: Path, job: SweepJob, trials: Sequence[Trial], summary: Summary) -> Iterator[str]:
    marks = _make_marks(job, trials)
    seconds = sum(trial.seconds for trial in trials) * job.job.resources.workers.max
    totals = f"{len(trials)} trials, {human_seconds(seconds)} of worker time."
    best = pick_best(job, trials)
    if best is not None:
        totals += " best.yaml is the winner as a training job."
    yield page.render_heading(job.name, 1)
    yield page.render_paragraph(totals, "quiet")
    yield from render_summary(summary)
    if best is not None:
        artifact = job.job.output and job.job.output.artifact
        yield from render_call_section(folder / "trials" / best.id, artifact, best.metrics)
    yield from _render_heat_map(job, trials, marks)
    yield from _render_objectives(folder, job, trials, marks)
    for name in job.objectives:
        heading = f"{name} by hyperparameter"
        yield page.render_heading(heading)
        yield render_chart(_plot_objective(job, trials, marks, name), heading, marks)
    searched = select_phase(job, trials, "tune") or trials
    if job.search_fraction is not None:  # it varies one key, and its phases' scores do not compare
        searched = []
    for name, shares in compute_importances(job.tuning_sweep, searched).items():
        yield page.render_heading(f"Hyperparameter importance for {name}")
        yield render_chart(plot_shares(shares), "importance of each hyperparameter")
    name, lines = _read_loss_curves(job, folder, trials)
    if any(lines):
        yield page.render_heading("Validation curves" if job.job.validation_task else "Loss curves")
        if job.base_model_key is not None and "nats/token" in name:
            yield page.render_paragraph("Losses per token do not compare between different tokenizers.", "quiet")
        figure = plot_curves(list(zip(marks, lines, strict=True)), label=name)
        yield render_chart(figure, f"{name} of each trial", marks)
    yield page.render_heading("Trials")
    yield _render_table(job, trials)
    yield SCRIPT


def render_summary(summary: Summary) -> Iterator[str]:
    if summary.rows:
        rows = [[name, *map(number_cell, cells)] for name, *cells in summary.rows]
        yield page.render_table(rows, [number_cell(cell) for cell in summary.head])
        yield page.render_paragraph(summary.sentence, "conclusion")
    items = "".join(f"<li>{_render_code_spans(note)}</li>" for note in summary.notes)
    yield f'<ul class="notes quiet">{items}</ul>'


def _render_code_spans(text: str) -> str:
    return re.sub(r"`([^`]+)`", r"<code>\1</code>", escape(text))


def _render_heat_map(job: SweepJob, trials: Sequence[Trial], marks: Sequence[TrialMark]) -> Iterator[str]:
    """Renders the best trial for each rank and learning rate. Only trials of the winner's size are shown, or only the
    dense trials if the sweep prunes after tuning. `trials` must be ranked."""
    if not {RANK, RATE} <= job.space.keys() or not trials:
        return
    trials = select_phase(job, trials, "tune") or trials
    size = trials[0].values.get(SIZE)
    marks_by_id = {mark.trial: mark for mark in marks}
    cells = dict[tuple[float, float], tuple[TrialMark, float | None]]()
    for trial in trials:
        if {RANK, RATE} <= trial.values.keys() and trial.values.get(SIZE) == size:
            score = get_mean_metrics(job, trial).get(job.quality_metric) if trial.state == "finished" else None
            cells.setdefault((float(f"{trial.values[RATE]:.2g}"), trial.values[RANK]), (marks_by_id[trial.id], score))
    if cells:
        heading = f"{job.quality_metric} by rank and learning rate"
        if size:
            heading += f", at {SIZE} {size}"
        elif job.prune_after_tuning:
            heading += ", on the dense model"
        yield page.render_heading(heading)
        figure = plot_heat_map(cells, x=RATE, y=RANK, is_lower_better=job.objectives[job.quality_metric] == "min")
        yield render_chart(figure, heading, marks)


def _read_loss_curves(job: SweepJob, folder: Path, trials: Sequence[Trial]) -> tuple[str, list[Mapping[int, float]]]:
    """The axis label and each trial's loss curve: held-out, or training loss if trials were evaluated only once."""
    if any(len(trial.losses) > 1 for trial in trials):
        name = job.rung_metric.name if job.rung_metric else "eval.loss"
        return _label_with_unit(name), [trial.losses for trial in trials]
    lines: list[Mapping[int, float]] = []
    for trial in trials:
        steps, losses = extract_series(read_events(folder / "trials" / trial.id / RunFolder.EVENTS), "train.loss")
        lines.append(dict(zip(steps, smooth(losses), strict=True)))
    return "train.loss, smoothed, nats/token", lines


def _render_objectives(
    folder: Path, job: SweepJob, trials: Sequence[Trial], marks: Sequence[TrialMark]
) -> Iterator[str]:
    """Plots the quality metric against each other objective and a measured speed, or else against the trial number."""
    first = job.quality_metric
    others = [name for name in job.objectives if name != first]
    done = [(mark, trial) for mark, trial in zip(marks, trials, strict=True) if trial.state == "finished"]
    if not done:
        return
    is_front = len(others) == 1
    timed = [trial for _, trial in done if SPEED_METRIC in trial.metrics]
    others += [SPEED_METRIC] if timed and SPEED_METRIC not in job.objectives else []
    scores = {trial.id: get_mean_metrics(job, trial).get(first) for _, trial in done}
    winner = scores[done[0][1].id] or 0.0
    bars = {trial.id: (winner + trial.interval[0], winner + trial.interval[1]) for _, trial in done if trial.interval}
    up = _label_with_unit(first)
    yield page.render_heading(f"{first} and {' and '.join(others)}" if others else first)
    if bars:
        note = "A trial whose bar reaches the winner's level may be as good, or as far off as the bar's other end."
        yield page.render_paragraph(note, "quiet")
    for name in others:
        device = _describe_device(folder, timed[0]) if name == SPEED_METRIC and timed else ""
        across = _label_with_unit(name) + device
        points = [(mark, trial.metrics.get(name), scores[trial.id]) for mark, trial in done]
        figure = plot_scatter(points, x=across, y=up, bars=bars, has_front=is_front and name in job.objectives)
        yield render_chart(figure, f"{up} against {across}", marks)
    if not others:
        order = sorted(trial.id for trial in trials)
        points = [(mark, order.index(trial.id) + 1, scores[trial.id]) for mark, trial in done]
        yield render_chart(plot_scatter(points, x="trial", y=up, bars=bars), f"{up} of each trial", marks)


def _plot_objective(job: SweepJob, trials: Sequence[Trial], marks: Sequence[TrialMark], name: str) -> Figure:
    spaces = job.space
    if job.search_fraction is not None:  # the rates on all rows lie between the choices for the sample
        rates = [trial.values[RATE] for trial in trials]
        spaces = {RATE: Space(loguniform=(min(rates, default=1.0) / 2, max(rates, default=1.0) * 2))}

    points = []
    for mark, trial in zip(marks, trials, strict=True):
        score = get_mean_metrics(job, trial).get(name) if trial.state in ("finished", "stopped") else None
        points.append((mark, trial.values, score))
    better = "lower" if job.objectives[name] == "min" else "higher"
    return plot_hyperparameters(spaces, points, label=f"{name}\n({better} is better)")


def _describe_device(folder: Path, trial: Trial) -> str:
    try:
        plan = read_record(folder / "trials" / trial.id).plan
    except ArtifactError:  # an axis label is no reason to fail a finished sweep
        return ", on an unknown device"
    return f", on the {'CPU' if plan.device == 'cpu' else 'GPU'} of {' or '.join(plan.machines)}"


def _label_with_unit(name: str) -> str:
    unit = get_metric(name).unit
    return f"{name}, {unit}" if unit and unit != name.rpartition(".")[2] else name


def _make_marks(job: SweepJob, trials: Sequence[Trial]) -> list[TrialMark]:
    best = pick_best(job, trials)
    on_front = {trial.id for trial in find_pareto_front(job, trials)}
    names = list_shown_metrics(job, trials)
    marks = []
    for trial in trials:
        label = STATE_LABELS.get(trial.state, trial.state)
        facts = [f"trial {trial.id}: {label}, step {trial.step}"]
        facts += [f"{name}: {format_value(trial.metrics.get(name))}" for name in names]
        facts += [f"{key}: {format_value(value)}" for key, value in trial.values.items()]

        marker = "o"
        if trial is best:
            label = "best"
        elif trial.id in on_front:
            label = "Pareto front"
        elif job.get_phase(trial.values) == "sample":
            label += " on the sample"
            marker = "+"
        tooltip = "\n".join(facts)
        marks.append(TrialMark(trial.id, trial.state, label, tooltip, marker, trial.id in on_front, trial is best))
    return marks


def _render_table(job: SweepJob, trials: Sequence[Trial]) -> str:
    head, body = tabulate_trials(job, trials)
    cells: list[list[str | Cell]] = [[*line[:3], *(number_cell(cell) for cell in line[3:])] for line in body]
    # A dotted name takes two lines, so that the table fits the page.
    header = [*head[:3], *(number_cell(cell.replace(".", ".\n", 1)) for cell in head[3:])]
    return f'<div class="trials">{page.render_table(cells, header, [trial.id for trial in trials])}</div>'
