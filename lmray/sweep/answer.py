"""A sweep's answer in words: which values to use, what they gain and how sure that is, and whether to search on."""

from __future__ import annotations

from collections.abc import Sequence

from lmray.job import SweepJob
from lmray.sweep.baseline import describe_gain, find_baseline
from lmray.sweep.formatting import format_value
from lmray.sweep.pareto import filter_eligible, get_score, pick_best
from lmray.sweep.record import Trial
from lmray.sweep.staged import SIZE, is_numeric, shift
from lmray.sweep.uncertainty import find_runner_up

MIN_TRIALS_FOR_BIAS = 8
MIN_EXAMPLES_PER_TRIAL = 10


def describe_answer(job: SweepJob, trials: Sequence[Trial]) -> list[str]:
    """Three sentences; none without a winner. `trials` come from `compare_trials`."""
    if (best := pick_best(job, trials)) is None:
        return []
    values = ", ".join(f"{key}={format_value(value)}" for key, value in best.values.items())
    why = ", the cheapest of those tied with the best" if job.pick.tied and best.interval else ""
    gain = (describe_gain(job, trials) or "The trial with the job's own values did not finish.").removesuffix(".")
    if (baseline := find_baseline(job, trials)) is not None and baseline.id != best.id:
        gain += f"; {_describe_difference(job, baseline)}"
    leader = best
    if job.pick.tied:  # the cheapest is at the lower end by design
        leader = min(filter_eligible(job, trials), key=lambda trial: get_score(job, trial) or 0.0)
    return [f"Use {values} (trial {best.id}{why}), as best.yaml does.", f"{gain}.", _describe_edges(job, leader)]


def list_caveats(job: SweepJob, trials: Sequence[Trial]) -> list[str]:
    """The runner-up, what the intervals cover, and a warning of selection bias."""
    if (best := pick_best(job, trials)) is None or best.interval is None:
        return []
    lines = []
    if (second := find_runner_up(job, trials)) is not None:
        lines.append(f"Against the runner-up, trial {second.id}, {_describe_difference(job, second)}.")
    seeds = f"{len(best.seed_scores)} seeds" if best.seed_scores else "one seed (`confirm_seeds: 2` adds more)"
    lines.append(f"The 95 % intervals cover {best.num_examples} validation examples, {seeds}, and the selection.")
    if len(trials) >= MIN_TRIALS_FOR_BIAS and best.num_examples < MIN_EXAMPLES_PER_TRIAL * len(trials):
        found = f"the best of {len(trials)} trials on {best.num_examples} examples"
        lines.append(f"Warning: as {found}, the winner's score is optimistic; evaluate it on other data.")
    return lines


def _describe_difference(job: SweepJob, other: Trial) -> str:
    """The winner against `other`."""
    metric = job.quality_metric
    if other.interval is None:
        return f"there is no interval, as {metric} has no per-example scores"
    low = -other.interval[1]
    high = -other.interval[0]
    is_better = (high < 0) == (job.objectives[metric] == "min")
    verdict = "within the noise" if low <= 0 <= high else f"significantly {'better' if is_better else 'worse'}"
    return f"its {metric} is {verdict} (difference {low:+z.3g} to {high:+z.3g})"


def _describe_edges(job: SweepJob, best: Trial) -> str:
    edges = []
    for key, space in job.space.items():
        value = best.values.get(key)
        if not (is_numeric(space) and space.contains(value)) or len(space.corners) < 2 or key.endswith(".seed"):
            continue
        for factor, side, end in ((2, "upper", max), (0.5, "lower", min)):
            is_near = space.loguniform is not None and shift(space, value or 1.0, factor) is None
            if (value == end(space.corners) or is_near) and (key, value) != (SIZE, 1):
                edges.append(f"{key} at its {side} end")
    if not edges:
        return "No value lies at an edge of the search space."
    return f"Trial {best.id} has {' and '.join(edges)}: widen `space` and raise `search.num_trials` to look beyond."
