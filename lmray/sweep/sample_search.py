"""A sweep with `search_fraction`: it searches the learning rate on a sample, and trains the winner once on all rows.

A trial of the phase `sample` has `data.train_fraction` among its values, and cannot win. The phase `full` has the
baseline, and a trial with the sample's best rate, scaled as the rule of the defaults scales its own rate. The baseline
is trained because a short run can mislead: the sweep then registers the job's own rate.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property

from lmray.job import SweepJob, TrainJob
from lmray.job.sweep import FRACTION_KEY, make_sample_job
from lmray.sweep.formatting import format_value
from lmray.sweep.pareto import pick_best
from lmray.sweep.phases import select_phase
from lmray.sweep.record import Trial
from lmray.sweep.staged import MIN_FACTOR, RATE
from lmray.sweep.trial_jobs import get_train_job

Values = Mapping[str, object]
RATE_FACTORS = (0.25, 0.5, 1, 2, 4)
"""The rates of a generated sweep, as multiples of the rate that corresponds to the job's own rate."""
FRACTIONS = (0.05, 0.1, 0.2)
"""A generated sweep takes the first of these fractions that leaves a trial MIN_SAMPLE_STEPS."""
MIN_SAMPLE_STEPS = 16
"""About the length of the trials of `lmray bench sweep --parts sample`. Shorter trials prefer ever higher rates."""


class SampleThenFull:
    """A `Propose` function: the baseline, the trials on the sample, and once those have ended, their winner."""

    def __init__(self, job: SweepJob, propose_sample: Callable[[Sequence[Trial]], Values | None]):
        self._job = job
        self._propose_sample = propose_sample

    def __call__(self, trials: Sequence[Trial]) -> Values | None:
        job = self._job
        own_rate = job.job.train.learning_rate
        full_rates = [trial.values[RATE] for trial in select_phase(job, trials, "full")]
        if own_rate not in full_rates:  # the baseline comes first, since it takes long and waits for nothing
            return {RATE: own_rate}

        sampled = list_sample_trials(job, trials)
        search = job.tuning_sweep
        if len(sampled) < search.num_trials and (values := self._propose_sample(sampled)) is not None:
            return {**values, FRACTION_KEY: search.job.data.train_fraction}
        winner = find_sample_winner(job, trials)
        if winner is None or any(trial.state == "unfinished" for trial in sampled):
            return None

        rate = _round_rate(winner.values[RATE] * self._rate_factor)
        if any(1 / MIN_FACTOR < rate / tried < MIN_FACTOR for tried in full_rates):  # too near to be worth a full run
            return None
        return {RATE: rate}

    @cached_property
    def _rate_factor(self) -> float:
        """It is cached because it reads the job's data."""
        assert self._job.search_fraction is not None
        return compute_rate_factor(get_train_job(self._job), self._job.search_fraction)


def list_sample_trials(job: SweepJob, trials: Sequence[Trial]) -> list[Trial]:
    """The trials on the sample, as trials of `job.tuning_sweep`, whose job already has the fraction."""
    return [replace(trial, values={RATE: trial.values[RATE]}) for trial in select_phase(job, trials, "sample")]


def find_sample_winner(job: SweepJob, trials: Sequence[Trial]) -> Trial | None:
    """The best trial on the sample. Short runs often have the same accuracy, so the loss decides among equal scores."""
    sampled = list_sample_trials(job, trials)
    sampled.sort(key=lambda trial: (trial.metrics.get("eval.loss", math.inf), trial.id))
    return pick_best(job.tuning_sweep, sampled)  # it picks the first of equal trials


def list_carried_trials(job: SweepJob, trials: Sequence[Trial]) -> list[Trial]:
    """The trials on all rows whose rate comes from the sample."""
    full = select_phase(job, trials, "full")
    return [trial for trial in full if trial.values[RATE] != job.job.train.learning_rate]


def compute_rate_factor(job: TrainJob, fraction: float) -> float:
    """The rule's learning rate for `job`, divided by the rule's rate for a `fraction` of the job. The factor is 1 if
    the rule does not know the job's method, adapter or optimizer."""
    from lmray.train.sweep_planning.space import find_usual_rate

    return find_usual_rate(job) / find_usual_rate(make_sample_job(job, fraction))


def list_sample_rates(job: TrainJob, fraction: float) -> list[float]:
    """The rates that a generated sweep tries. The middle rate would be carried over to the job's own rate."""
    middle = job.train.learning_rate / compute_rate_factor(job, fraction)
    return [_round_rate(factor * middle) for factor in RATE_FACTORS]


def choose_fraction(num_steps: int) -> float | None:
    """The sample for a job of `num_steps`; None if the job is too short for any sample."""
    return next((fraction for fraction in FRACTIONS if fraction * num_steps >= MIN_SAMPLE_STEPS), None)


def compare_costs(fraction: float, usual_runs: float) -> list[str]:
    """The findings of `lmray new sweep` on both ways to search. `usual_runs` is the cost of a search on all rows."""
    num_runs = len(RATE_FACTORS) * fraction + 2
    sampled = f"{len(RATE_FACTORS)} rates on {100 * fraction:g} % of the rows, then baseline and winner on all"
    return [
        f"cost       a search of rate and rank on all rows trains about {usual_runs:.3g} full runs",
        f"           with `--sample`, at most {num_runs:.3g}: {sampled}",
    ]


def describe_sample_search(job: SweepJob, trials: Sequence[Trial], *, warning: str) -> list[str]:
    """Sentences on the sample's winner and on what became of it; none in a sweep without `search_fraction`.

    Args:
        warning: The prefix of a sentence that the run's summary repeats.
    """
    if job.search_fraction is None:
        return []
    sampled = list_sample_trials(job, trials)
    winner = find_sample_winner(job, trials)
    if winner is None:
        return [f"{warning}no trial on the sample has finished, so no rate has been carried over to all rows."]

    sample = f"a sample of {100 * job.search_fraction:g} % of the rows"
    num_ended = sum(trial.state != "unfinished" for trial in sampled)
    found = f"On {sample}, trial {winner.id} is the best of {num_ended}, at the rate {_format_rate(winner)}."
    caveat = "Scores on the sample do not compare with those on all rows."
    carried = list_carried_trials(job, trials)
    if not carried:
        outcome = "No rate but the job's own has started on all rows; one within 30 % of it never does."
        is_short = num_ended < job.tuning_sweep.num_trials and job.search.plateau is None
        if is_short or num_ended < len(sampled):
            outcome = "The search on the sample has not ended, so no rate has been carried over to all rows."
        return [f"{found} {outcome}", caveat]

    # An extended sweep has the runs of its earlier winners too.
    latest = max(carried, key=lambda trial: (len(trial.id), trial.id))
    sentences = [f"{found} Trial {latest.id} has a rate that was scaled to all rows: {_format_rate(latest)}.", caveat]
    if latest.state != "finished":
        sentences.append(f"{warning}trial {latest.id} has not finished, so the search has not been put to use.")
    return sentences


def _format_rate(trial: Trial) -> str:
    return format_value(trial.values[RATE])


def _round_rate(rate: float) -> float:
    return float(f"{rate:.3g}")
