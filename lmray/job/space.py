"""Applying a trial's hyperparameters to a sweep's job, and validating the search space against the job's schema."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import combinations, islice, product
from typing import Any

from lmray.config import Config, dump
from lmray.config.search import MAX_ENUMERATED, Space
from lmray.errors import ConfigError
from lmray.job.train import TrainJob

RATIO = "adapter.alpha_over_r"
"""A virtual key: `lora_alpha` as a multiple of `r`, so that the two are searched independently."""
CALIBRATION_KEY = "method.calibration_rows"
MODEL_KEY = "model"
"""Its values are changes to the job's `model` section, so that a base model comes with its own settings."""
MAX_VALIDATED = 256
"""Maximum number of combinations that are validated."""

Values = Mapping[str, Any]


def with_values(job: TrainJob, values: Values) -> TrainJob:
    """`job` with dotted keys set to `values`. Setting a component's `name` resets its other fields to their defaults,
    and an empty mapping within the value of `model` empties its field. Raises ConfigError."""
    # A mapping is merged into the job's mapping, unless that field has been cleared before.
    changes: dict[str, Any] = dict.fromkeys(_list_emptied(MODEL_KEY, values.get(MODEL_KEY)))
    for key, value in values.items():
        owner, _, last = key.rpartition(".")
        changes |= {owner: {"name": value}} if owner and last == "name" else {key: value}
    ratio = changes.pop(RATIO, None)
    changed = job.changed(changes)
    if ratio is None:
        return changed
    rank = getattr(changed.adapter, "r", None)
    if rank is None:
        hint = "vary it `when: {adapter.name: lora}`, or remove it from `space`"
        raise ConfigError(RATIO, f"adapter `{changed.adapter.name}` has no rank", hint=hint)
    return changed.changed({"adapter.lora_alpha": ratio * rank})


def _list_emptied(key: str, section: object) -> Iterator[str]:
    """Yields the dotted keys of the empty mappings within `section`, which is the value at `key`."""
    if not isinstance(section, Mapping):
        return
    for name, value in section.items():
        if value == {}:
            yield f"{key}.{name}"
        yield from _list_emptied(f"{key}.{name}", value)


def is_own_value(job: TrainJob, key: str, value: object) -> bool:
    """Whether setting `key` to `value` leaves `job` as it is."""
    own = value_of(job, key, {})
    if key == MODEL_KEY and isinstance(value, Mapping):
        return all(own.get(name) == setting for name, setting in value.items())
    return value == own


def find_own_value(job: TrainJob, key: str, space: Space) -> Any:
    """The job's value at `key`, in the form in which `space` lists it, if it does."""
    return next((one for one in space.choice or () if is_own_value(job, key, one)), value_of(job, key, {}))


def value_of(job: TrainJob, key: str, values: Values) -> Any:
    """Returns the value that a trial has for a setting: the trial's own value, or else the value in `job`.

    Args:
        job: The sweep's job, without the trial's values.
        key: The setting's dotted key, such as `train.learning_rate`, or the virtual key `RATIO`.
        values: The values that the search has chosen for the trial, by dotted key.

    Returns:
        The value as a job file would give it. None if the job has no such setting, or leaves it to the plan.
    """
    if key in values:
        return values[key]
    if key == CALIBRATION_KEY and counts_calibration_tokens(job):
        return None
    if key == RATIO:
        alpha, rank = (value_of(job, f"adapter.{name}", values) for name in ("lora_alpha", "r"))
        return alpha / rank if alpha and rank else None
    found: Any = job
    for name in key.split("."):
        found = found.get(name) if isinstance(found, Mapping) else getattr(found, name, None)
    return _to_tree(found)


def counts_calibration_tokens(job: TrainJob) -> bool:
    """Whether `job` prunes, and leaves its calibration rows to the plan."""
    return getattr(job.method, "counts_calibration_tokens", False)


def _to_tree(value: object) -> Any:
    """`value` as a job file would give it."""
    if isinstance(value, tuple):
        return [_to_tree(one) for one in value]
    return dump(value) if isinstance(value, Config) else value


def is_varied(job: TrainJob, space: Space, values: Values) -> bool:
    """Whether the `when` conditions of `space` hold for the `values` sampled so far."""
    for key, wanted in space.when.items():
        if value_of(job, key, values) not in (wanted if isinstance(wanted, list | tuple) else [wanted]):
            return False
    return True


def enumerate_combinations(
    job: TrainJob, space: Mapping[str, Space], of: Mapping[str, Sequence[Any]]
) -> Iterator[dict[str, Any]]:
    """Every distinct combination of the values in `of`, without the keys whose conditions do not hold."""
    seen = set[str]()
    for combination in product(*of.values()):
        values: dict[str, Any] = {}
        for key, value in zip(of, combination, strict=True):
            if is_varied(job, space[key], values):
                values[key] = value
        if (shown := repr(values)) not in seen:
            seen.add(shown)
            yield values


def list_combinations(job: TrainJob, space: Mapping[str, Space]) -> list[dict[str, Any]] | None:
    """All combinations; None if they are continuous or too many."""
    size = 1
    listed = dict[str, Sequence[Any]]()
    for key, one in space.items():
        if (values := one.values) is None or (size := size * len(values)) > MAX_ENUMERATED:
            return None
        listed[key] = values
    return list(enumerate_combinations(job, space, listed))


def list_corners(job: TrainJob, space: Mapping[str, Space]) -> Iterator[dict[str, Any]]:
    """Combinations of range bounds and list values; in a large space, pairwise with the other keys' first values."""
    ends = {key: one.corners for key, one in space.items()}
    found = list(islice(enumerate_combinations(job, space, ends), MAX_VALIDATED + 1))
    if len(found) <= MAX_VALIDATED:
        yield from found
        return
    firsts = {key: one[:1] for key, one in ends.items()}
    for one, other in combinations(ends, 2):
        yield from enumerate_combinations(job, space, firsts | {one: ends[one], other: ends[other]})


def check_space(job: TrainJob, space: Mapping[str, Space]) -> None:
    """Raises ConfigError for the first combination that the job's schema rejects."""
    for values in list_corners(job, space):
        try:
            with_values(job, values)
        except ConfigError as error:
            problem = error.problems[0]
            shown = ", ".join(f"{key}={value}" for key, value in values.items())
            found = f"a trial may get {shown}, which is invalid: {problem.where}: {problem.found}"
            raise ConfigError("space", found, allowed=problem.allowed, hint=problem.hint) from None
