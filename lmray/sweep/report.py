"""`report.html` of a sweep: the front, all values beside each other, what mattered, and how every trial learned."""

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
.trial { cursor: pointer } svg.asked .trial { opacity: .12 } svg.asked .trial.on { opacity: 1 }
tr.on td { background: #fdf0ea } svg { font-family: inherit }
"""
SCRIPT = """
<script>
const marks = [...document.querySelectorAll("[data-name]")];
const ask = id => {
  document.querySelectorAll("svg").forEach(one => one.classList.toggle("asked", id !== undefined));
  marks.forEach(one => one.classList.toggle("on", one.dataset.name === id));
};
marks.forEach(one => {
  one.addEventListener("mouseenter", () => ask(one.dataset.name));
  one.addEventListener("mouseleave", () => ask());
});
</script>
"""
ENDINGS = {"finished": "finished", "stopped": "stopped early", "failed": "failed", "oom": "out of memory"}


def write_report(path: Path, job: SweepJob, trials: Sequence[Trial]) -> None:
    """Writes the page of `trials`, which are ranked."""
    write_atomic(path, page(job.name, _body(path.parent, job, trials), style=STYLE))


def _body(folder: Path, job: SweepJob, trials: Sequence[Trial]) -> Iterator[str]:
    best, marks = picked(job, trials), _marks(job, trials)
    yield heading(job.name, 1)
    seconds = sum(one.seconds for one in trials) * job.job.resources.workers.max
    yield paragraph(f"{len(trials)} trials, {human_seconds(seconds)} of workers", "quiet")
    if best is not None:
        yield cards((shown(best.metrics.get(name)), name) for name in (*job.objectives, *job.constraints))
        words = ", ".join(f"{key} {shown(value)}" for key, value in best.values.items())
        yield paragraph(f"Kept: trial {best.id} with {words}. best.yaml beside this page trains it again.")
    if (gain := describe_gain(job, trials)) is not None:
        yield paragraph(gain)
    yield _legend(trials)
    yield from _objectives(job, trials, marks)
    yield heading("All values")
    axes = [
        Axis.of(key, space, [one.values[key] for one in trials if key in one.values])
        for key, space in job.space.items()
    ]
    done = [one for one in trials if one.state == "finished"]
    axes += [Axis.over(name, [one.metrics[name] for one in done if name in one.metrics]) for name in job.objectives]
    values = [[*(one.values.get(key) for key in job.space), *_measured(job, one)] for one in trials]
    yield parallel(axes, list(zip(marks, values, strict=True)))
    for name, shares in importances(job, trials).items():
        yield heading(f"What mattered for {name}")
        yield bars(shares)
    name, lines = _learned(folder, trials)
    if any(lines):
        yield heading("How each trial learned")
        yield curves(list(zip(marks, lines, strict=True)), what=f"{name}, nats/token")
    yield heading("Trials")
    yield _table(job, trials)
    yield SCRIPT


def _learned(folder: Path, trials: Sequence[Trial]) -> tuple[str, list[Mapping[int, float]]]:
    """The curve of each trial: of held-out losses, or of the training's where held-out ones were taken only once."""
    if any(len(one.losses) > 1 for one in trials):
        return "eval.loss", [one.losses for one in trials]
    lines: list[Mapping[int, float]] = []
    for one in trials:
        steps, losses = series(read_events(folder / "trials" / one.id / "events.jsonl"), "train.loss")
        lines.append(dict(zip(steps, smoothed(losses), strict=True)))
    return "train.loss, smoothed", lines


def _objectives(job: SweepJob, trials: Sequence[Trial], marks: Sequence[Mark]) -> Iterator[str]:
    """The first objective against every other one; against the order of the trials where there is no other."""
    first, *others = job.objectives
    done = [(mark, one) for mark, one in zip(marks, trials, strict=True) if one.state == "finished"]
    if not done:
        return
    up = Axis.over(_titled(first), [one.metrics[first] for _, one in done if first in one.metrics])
    yield heading(f"{first} and {' and '.join(others)}" if others else first)
    for name in others:
        across = Axis.over(_titled(name), [one.metrics[name] for _, one in done if name in one.metrics])
        points = [(mark, one.metrics.get(name), one.metrics.get(first)) for mark, one in done]
        yield scatter(across, up, points, front=len(others) == 1)
    if not others:
        order = sorted(one.id for one in trials)
        points = [(mark, order.index(one.id) + 1, one.metrics.get(first)) for mark, one in done]
        yield scatter(Axis.over("trial", range(1, len(order) + 1)), up, points)


def _titled(name: str) -> str:
    unit = metric(name).unit
    return f"{name}, {unit}" if unit and unit != name.rpartition(".")[2] else name


def _measured(job: SweepJob, trial: Trial) -> list[float | None]:
    return [trial.metrics.get(name) if trial.state == "finished" else None for name in job.objectives]


def _marks(job: SweepJob, trials: Sequence[Trial]) -> list[Mark]:
    best, good = picked(job, trials), {one.id for one in front(job, trials)}
    found = []
    for one in trials:
        facts = [f"trial {one.id}: {ENDINGS.get(one.state, one.state)}, step {one.step}"]
        facts += [f"{name}: {shown(one.metrics.get(name))}" for name in (*job.objectives, *job.constraints)]
        facts += [f"{key}: {shown(value)}" for key, value in one.values.items()]
        found.append(Mark(one.id, one.state, "\n".join(facts), one.id in good, one is best))
    return found


def _legend(trials: Sequence[Trial]) -> str:
    states = [one for one in ENDINGS if any(trial.state == one for trial in trials)]
    keys = [("on the front, or best", "#c8502d"), *((ENDINGS[one], COLOURS[one]) for one in states)]
    parts = (f'<span class="key" style="background:{colour}"></span> {words}' for words, colour in keys)
    return f'<p class="quiet">{"&ensp; ".join(parts)}</p>'


def _table(job: SweepJob, trials: Sequence[Trial]) -> str:
    head, body = rows(job, trials)
    cells: list[list[str | Cell]] = [[*line[:3], *(number(cell) for cell in line[3:])] for line in body]
    return table(cells, [*head[:3], *(number(cell) for cell in head[3:])], [one.id for one in trials])
