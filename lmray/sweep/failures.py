"""Explains why a sweep's trials failed, and which part of the search space their failures leave unknown."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Literal

from lmray.job import SweepJob
from lmray.sweep.formatting import format_value
from lmray.sweep.record import FailureCause, Trial

MAX_LISTED = 3
"""Maximum number of causes, regions or trials that a sentence names."""
MAX_REASON_CHARACTERS = 200
VERBS = {"oom": "ran out of memory", "diverged": "diverged", "failed": "failed"}


@dataclass(frozen=True)
class FailureGroup:
    """Trials that failed in the same way. Field names are stored in `sweep.json`."""

    cause: FailureCause
    reason: str
    """The first line of the first trial's error."""
    trials: tuple[str, ...]


@dataclass(frozen=True)
class UnknownRegion:
    """Values of one key with which every trial failed. Field names are stored in `sweep.json`."""

    key: str
    relation: Literal["<=", ">=", "="]
    value: object
    trials: tuple[str, ...]

    def __str__(self) -> str:
        return f"{self.key} {self.relation} {format_value(self.value)}"


def list_failed(trials: Sequence[Trial]) -> list[Trial]:
    return sorted((trial for trial in trials if trial.state in ("failed", "oom")), key=lambda trial: trial.id)


def list_scored(trials: Sequence[Trial]) -> list[Trial]:
    """The finished and the stopped trials. A trial that was stopped early has shown that its values are weak."""
    return [trial for trial in trials if trial.state in ("finished", "stopped")]


def group_failures(trials: Sequence[Trial]) -> list[FailureGroup]:
    """The failed trials by cause, the largest group first."""
    groups = defaultdict[tuple[FailureCause, str], list[Trial]](list)
    for trial in list_failed(trials):
        if trial.state == "oom":
            groups["oom", ""].append(trial)
        elif trial.cause == "diverged":
            groups["diverged", ""].append(trial)
        else:  # errors of one kind differ in their steps, sizes and trial ids
            groups["failed", re.sub(r"\d[\d.,]*", "0", _get_reason(trial))].append(trial)

    found = []
    for (cause, _), members in groups.items():
        found.append(FailureGroup(cause, _get_reason(members[0]), tuple(trial.id for trial in members)))
    return sorted(found, key=lambda group: -len(group.trials))


def _get_reason(trial: Trial) -> str:
    line = trial.error.strip().partition("\n")[0]
    line = re.sub(r"^run `trial-[^`]*`[:,] ", "", line)
    if len(line) > MAX_REASON_CHARACTERS:
        return line[:MAX_REASON_CHARACTERS] + "..."
    return line or "no error was recorded"


def find_unknown_regions(job: SweepJob, trials: Sequence[Trial]) -> list[UnknownRegion]:
    """The regions in which all trials failed, the region with the most trials first.

    A region is left out if a larger region covers all its trials. The list is empty if no trial has a score, since the
    whole space is unknown then.
    """
    regions = list(list_failed_regions(job, trials))
    widest = [one for one in regions if not any(set(one.trials) < set(other.trials) for other in regions)]
    return sorted(widest, key=lambda region: -len(region.trials))


def list_failed_regions(job: SweepJob, trials: Sequence[Trial]) -> Iterator[UnknownRegion]:
    """Yields the regions of each key that have only failed trials: the range below all scored values, the range above
    them, and each other entry of a `choice` that was tried and has no score."""
    scored = list_scored(trials)
    if not scored:
        return
    failed = list_failed(trials)
    for key, space in job.space.items():
        known = [trial.values[key] for trial in scored if key in trial.values]
        lost = {trial.id: trial.values[key] for trial in failed if key in trial.values}

        if known and all(type(value) in (int, float) for value in (*known, *lost.values())):
            lowest = min(known)
            highest = max(known)
            if below := {name: value for name, value in lost.items() if value < lowest}:
                yield UnknownRegion(key, "<=", max(below.values()), tuple(below))
            if above := {name: value for name, value in lost.items() if value > highest}:
                yield UnknownRegion(key, ">=", min(above.values()), tuple(above))
            lost = {name: value for name, value in lost.items() if lowest <= value <= highest}

        for choice in space.choice or ():
            names = tuple(name for name, value in lost.items() if value == choice)
            if names and choice not in known:
                yield UnknownRegion(key, "=", choice, names)


def describe_failures(job: SweepJob, trials: Sequence[Trial]) -> list[str]:
    """A sentence on the causes of failure, and a sentence on the values that stay unknown. Empty if no trial failed."""
    failed = list_failed(trials)
    if not failed:
        return []

    groups = group_failures(trials)
    causes = []
    for group in groups[:MAX_LISTED]:
        causes.append(f"{len(group.trials)} {VERBS[group.cause]} ({_list_ids(group.trials)}: {group.reason})")
    if num_others := sum(len(group.trials) for group in groups[MAX_LISTED:]):
        causes.append(f"{num_others} failed for other reasons, which trials.csv lists")
    counted = f"No result from {len(failed)} of {len(trials)} trials: {'; '.join(causes)}."

    regions = find_unknown_regions(job, trials)[:MAX_LISTED]
    explained = {name for region in regions for name in region.trials}
    others = [trial.id for trial in failed if trial.id not in explained]
    if not regions:
        return [counted, f"Nothing is known about the values of {_list_ids(others)}."]
    where = " or ".join(map(str, regions))
    also = f", and so are the values of {_list_ids(others)}" if others else ""
    return [counted, f"Every trial with {where} failed, so that part of the search space is unknown{also}."]


def _list_ids(ids: Sequence[str]) -> str:
    more = f" and {len(ids) - MAX_LISTED} more" if len(ids) > MAX_LISTED else ""
    return f"{'trial' if len(ids) == 1 else 'trials'} {', '.join(ids[:MAX_LISTED])}{more}"


def summarize_failures(job: SweepJob, trials: Sequence[Trial]) -> dict[str, list[dict[str, Any]]]:
    """The entries `failures` and `unknown` of `sweep.json` and of the result's details."""

    def to_json(entry: FailureGroup | UnknownRegion) -> dict[str, Any]:
        return asdict(entry) | {"trials": list(entry.trials)}

    return {
        "failures": [to_json(group) for group in group_failures(trials)],
        "unknown": [to_json(region) for region in find_unknown_regions(job, trials)],
    }
