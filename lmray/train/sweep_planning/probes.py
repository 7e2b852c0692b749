"""A bounded sample of a search space, on which a sweep is checked before it trains."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any

from lmray.config.search import Space
from lmray.errors import ConfigError
from lmray.job import TrainJob
from lmray.job.space import enumerate_combinations, with_values

MAX_COMBINATIONS = 32
"""The maximum number of points that vary several keys at once."""


def list_probes(
    job: TrainJob, space: Mapping[str, Space], select: Callable[[str, Space], Sequence[Any]]
) -> list[dict[str, Any]]:
    """Distinct points of `space`: the first value of each key, then each key varied alone, then some combinations.
    `select` returns the values to try for a key, or an empty sequence if the key does not matter."""
    listed = {key: select(key, one) for key, one in space.items()}
    for key in reversed([*space]):  # a condition names only earlier keys
        for condition in space[key].when:
            if listed[key] and condition in space and not listed[condition]:
                listed[condition] = space[condition].corners
    listed = {key: values for key, values in listed.items() if values}

    def generate_points() -> Iterator[dict[str, Any]]:
        firsts = {key: values[:1] for key, values in listed.items()}
        for key in listed:
            varied = {name: listed[name] for name in (*space[key].when, key) if name in listed}
            yield from enumerate_combinations(job, space, firsts | varied)
        yield from islice(enumerate_combinations(job, space, listed), MAX_COMBINATIONS)

    return list({repr(point): point for point in generate_points()}.values())


def spread_values(space: Space, limit: int) -> Sequence[Any]:
    """At most `limit` evenly spaced values of `space`, including both ends. A continuous range gives only its ends."""
    values = space.values or space.corners
    if len(values) <= limit:
        return values
    return [values[round(index * (len(values) - 1) / (limit - 1))] for index in range(limit)]


def make_probe_job(job: TrainJob, values: Mapping[str, Any]) -> TrainJob:
    """`job` with `values`. If the values are invalid, raises a ConfigError that points to the field `space`."""
    try:
        return with_values(job, values)
    except ConfigError as error:
        raise make_space_error(values, error) from None


def make_space_error(values: Mapping[str, Any], error: ConfigError) -> ConfigError:
    """The error for a point of the space with which a trial would fail with `error`."""
    if not values:
        return error
    problem = error.problems[0]
    shown = ", ".join(f"{key}={value}" for key, value in values.items())
    found = f"a trial may get {shown}, which is invalid: {problem.where}: {problem.found}"
    hint = "; ".join(filter(None, ["narrow `space`", problem.hint]))
    return ConfigError("space", found, allowed=problem.allowed, hint=hint)
