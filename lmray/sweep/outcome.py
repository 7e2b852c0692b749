"""What a sweep leaves: `sweep.json`, `trials.csv`, `best.yaml`, pictures, and a table in the end."""

from __future__ import annotations

import csv
import io
import json
import math
import sys
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import yaml

from lmray.config import dump
from lmray.errors import LmrayError
from lmray.job import SweepJob
from lmray.storage.files import write_atomic, write_json
from lmray.sweep.baseline import find_baseline
from lmray.sweep.formatting import rows, shown
from lmray.sweep.jobs import best_job
from lmray.sweep.pareto import excess, front, nearest, picked
from lmray.sweep.plot import plot_sweep
from lmray.sweep.record import Trial
from lmray.sweep.report import write_report


def write_outcome(folder: Path, job: SweepJob, trials: Sequence[Trial], *, status: str, artifact: str | None) -> None:
    """Writes all of it into the run folder; `best.yaml` where there is a best trial. `trials` are ranked."""
    best, (metric, mode) = picked(job, trials), next(iter(job.objectives.items()))
    if best is not None:
        text = yaml.safe_dump(dump(best_job(job, best)), sort_keys=False, allow_unicode=True)
        write_atomic(folder / "best.yaml", text)
    content = {
        "status": status,
        "objective": metric,
        "mode": mode,
        "objectives": dict(job.objectives),
        "best": best.id if best else None,
        "baseline": baseline.id if (baseline := find_baseline(job, trials)) else None,
        "front": [one.id for one in front(job, trials)],
        "artifact": artifact,
        "worker_seconds": round(sum(one.seconds for one in trials) * job.job.resources.workers.max, 3),
        "trials": [asdict(one) | {"objective": one.metrics.get(metric)} for one in trials],
    }
    write_json(folder / "sweep.json", content)
    write_atomic(folder / "trials.csv", as_csv(job, trials))
    plot_sweep(folder / "sweep.png", job, trials)
    write_report(folder / "report.html", job, trials)


def as_csv(job: SweepJob, trials: Sequence[Trial]) -> str:
    """A line a trial, with all its metrics; for spreadsheets, in which a text that begins like a formula stays text."""
    metrics = [
        *dict.fromkeys([*job.objectives, *job.constraints, *sorted({name for one in trials for name in one.metrics})])
    ]
    sheet = io.StringIO()
    writer = csv.writer(sheet, lineterminator="\n")
    writer.writerow(["trial", "state", "step", "seconds", "front", *job.space, *metrics, "error"])
    good = {one.id for one in front(job, trials)}
    for one in trials:
        values = [_plain(one.values.get(key)) for key in job.space]
        measured = [one.metrics.get(name, "") for name in metrics]
        facts = [one.id, one.state, one.step, one.seconds, int(one.id in good)]
        writer.writerow([*facts, *values, *measured, _plain(one.error)])
    return sheet.getvalue()


def _plain(value: Any) -> Any:
    if isinstance(value, int | float) or value is None:
        return "" if value is None else value
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    return f"'{text}" if text[:1] in "=+-@\t\r" and text else text


def print_table(job: SweepJob, trials: Sequence[Trial]) -> None:
    """On stderr."""
    head, body = rows(job, trials)
    widths = [max(len(line[column]) for line in (head, *body)) for column in range(len(head))]
    for line in (head, *body):
        print("  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip(), file=sys.stderr)


def unmet(job: SweepJob, trials: Sequence[Trial], folder: Path) -> LmrayError:
    """Why nothing is kept of `trials`, of which there is one at least."""
    where, one = f"sweep `{job.name}`", nearest(job, trials)
    if one is None:
        reason = next((trial.error for trial in trials if trial.error), "none came to its end")
        return LmrayError(where, f"all {len(trials)} trials failed: {reason}", hint=f"see {folder}/trials")
    if not excess(job, one):
        return LmrayError(where, "no trial measured a finite value of every objective", hint=f"see {folder}/trials")
    bounds = [bound for bound in job.bounds if not bound.holds(one.metrics.get(bound.metric, math.nan))]
    missed = ", ".join(f"{bound.metric} {shown(one.metrics.get(bound.metric))}" for bound in bounds)
    values = ", ".join(f"{key}={shown(value)}" for key, value in one.values.items())
    found = f"no trial keeps to {' and '.join(bound.text for bound in bounds)}; the nearest, {one.id} ({values}), has"
    hint = (
        "loosen `constraints`, or widen `space` and raise `search.num_trials`: the same name goes on from these trials"
    )
    return LmrayError(where, f"{found} {missed}", hint=hint)
