"""`report.html` of a sweep: Pareto front, parallel coordinates, hyperparameter importance and loss curves."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from lmray.job import SweepJob
from lmray.metrics.events import read_events
from lmray.metrics.names import metric
from lmray.metrics.page import Cell, cards, heading, number, page, paragraph, table
from lmray.metrics.plots import series, smoothed
from lmray.storage.files import write_atomic
from lmray.sweep.baseline import describe_gain
from lmray.sweep.charts import COLOURS, Axis, Mark, bars, curves, parallel, scatter
from lmray.sweep.formatting import rows, shown
from lmray.sweep.pareto import front, picked
from lmray.sweep.record import Trial
from lmray.sweep.sampler import importances
from lmray.units import human_seconds

STYLE = """
.trial { cursor: pointer } svg.focused .trial { opacity: .12 } svg.focused .trial.on { opacity: 1 }
tr.on td { background: #fdf0ea } svg { font-family: inherit }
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
ENDINGS = {"finished": "finished", "stopped": "stopped early", "failed": "failed", "oom": "out of memory"}


def write_report(path: Path, job: SweepJob, trials: Sequence[Trial]) -> None:
    """Writes the report of `trials`, which must be ranked."""
    write_atomic(path, page(job.name, _render_body(path.parent, job, trials), style=STYLE))


def _render_body(folder: Path, job: SweepJob, trials: Sequence[Trial]) -> Iterator[str]:
    best, marks = picked(job, trials), _make_marks(job, trials)
    yield heading(job.name, 1)
    seconds = sum(trial.seconds for trial in trials) * job.job.resources.workers.max
    yield paragraph(f"{len(trials)} trials, {human_seconds(seconds)} of worker time", "quiet")
    if best is not None:
        yield cards((shown(best.metrics.get(name)), name) for name in (*job.objectives, *job.constraints))
        settings = ", ".join(f"{key} {shown(value)}" for key, value in best.values.items())
        yield paragraph(f"Best: trial {best.id} with {settings}. To repeat it, run best.yaml from this folder.")
    if (gain := describe_gain(job, trials)) is not None:
        yield paragraph(gain)
    yield _render_legend(trials)
    yield from _render_objectives(job, trials, marks)
    yield heading("Parallel coordinates")
    axes = [
        Axis.of(key, space, [trial.values[key] for trial in trials if key in trial.values])
        for key, space in job.space.items()
    ]
    done = [trial for trial in trials if trial.state == "finished"]
    for name in job.objectives:
        axes.append(Axis.over(name, [trial.metrics[name] for trial in done if name in trial.metrics]))
    values = [[*(trial.values.get(key) for key in job.space), *_get_objectives(job, trial)] for trial in trials]
    yield parallel(axes, list(zip(marks, values, strict=True)))
    for name, shares in importances(job, trials).items():
        yield heading(f"Hyperparameter importance for {name}")
        yield bars(shares)
    name, lines = _read_loss_curves(folder, trials)
    if any(lines):
        yield heading("Loss curves")
        yield curves(list(zip(marks, lines, strict=True)), what=f"{name}, nats/token")
    yield heading("Trials")
    yield _render_table(job, trials)
    yield SCRIPT


def _read_loss_curves(folder: Path, trials: Sequence[Trial]) -> tuple[str, list[Mapping[int, float]]]:
    """The metric's name and each trial's loss curve: held-out, or training loss if trials were evaluated only once."""
    if any(len(trial.losses) > 1 for trial in trials):
        return "eval.loss", [trial.losses for trial in trials]
    lines: list[Mapping[int, float]] = []
    for trial in trials:
        steps, losses = series(read_events(folder / "trials" / trial.id / "events.jsonl"), "train.loss")
        lines.append(dict(zip(steps, smoothed(losses), strict=True)))
    return "train.loss, smoothed", lines


def _render_objectives(job: SweepJob, trials: Sequence[Trial], marks: Sequence[Mark]) -> Iterator[str]:
    """Plots the first objective against each other one, or against the trial number if it is the only one."""
    first, *others = job.objectives
    done = [(mark, trial) for mark, trial in zip(marks, trials, strict=True) if trial.state == "finished"]
    if not done:
        return
    up = Axis.over(_label_with_unit(first), [trial.metrics[first] for _, trial in done if first in trial.metrics])
    yield heading(f"{first} and {' and '.join(others)}" if others else first)
    for name in others:
        across = Axis.over(_label_with_unit(name), [trial.metrics[name] for _, trial in done if name in trial.metrics])
        points = [(mark, trial.metrics.get(name), trial.metrics.get(first)) for mark, trial in done]
        yield scatter(across, up, points, front=len(others) == 1)
    if not others:
        order = sorted(trial.id for trial in trials)
        points = [(mark, order.index(trial.id) + 1, trial.metrics.get(first)) for mark, trial in done]
        yield scatter(Axis.over("trial", range(1, len(order) + 1)), up, points)


def _label_with_unit(name: str) -> str:
    unit = metric(name).unit
    return f"{name}, {unit}" if unit and unit != name.rpartition(".")[2] else name


def _get_objectives(job: SweepJob, trial: Trial) -> list[float | None]:
    return [trial.metrics.get(name) if trial.state == "finished" else None for name in job.objectives]


def _make_marks(job: SweepJob, trials: Sequence[Trial]) -> list[Mark]:
    best, on_front = picked(job, trials), {trial.id for trial in front(job, trials)}
    marks = []
    for trial in trials:
        facts = [f"trial {trial.id}: {ENDINGS.get(trial.state, trial.state)}, step {trial.step}"]
        facts += [f"{name}: {shown(trial.metrics.get(name))}" for name in (*job.objectives, *job.constraints)]
        facts += [f"{key}: {shown(value)}" for key, value in trial.values.items()]
        marks.append(Mark(trial.id, trial.state, "\n".join(facts), trial.id in on_front, trial is best))
    return marks


def _render_legend(trials: Sequence[Trial]) -> str:
    states = [state for state in ENDINGS if any(trial.state == state for trial in trials)]
    keys = [("Pareto front or best", "#c8502d"), *((ENDINGS[state], COLOURS[state]) for state in states)]
    parts = (f'<span class="key" style="background:{color}"></span> {label}' for label, color in keys)
    return f'<p class="quiet">{"&ensp; ".join(parts)}</p>'


def _render_table(job: SweepJob, trials: Sequence[Trial]) -> str:
    head, body = rows(job, trials)
    cells: list[list[str | Cell]] = [[*line[:3], *(number(cell) for cell in line[3:])] for line in body]
    return table(cells, [*head[:3], *(number(cell) for cell in head[3:])], [trial.id for trial in trials])
