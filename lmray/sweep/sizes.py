"""Compares the sizes of trials' results before they are trained, from the values that determine them."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any

from lmray.job import TrainJob
from lmray.job.space import value_of

NEUTRAL_KEYS = (
    *("train.*", "data.*", "resources.*", "adapter.*alpha*", "adapter.lora_dropout", "adapter.lora_plus_ratio"),
    *("adapter.use_rslora", "method.schedule", "method.freeze_after", "method.search_fraction", "method.distill"),
)
"""Keys that do not change a size."""


@dataclass(frozen=True)
class Size:
    """The values that determine the size of a trial's result. Trials of equal size compete at a rung."""

    numbers: tuple[float, ...] = ()
    """Values that make the result larger as they grow, such as the adapter's rank."""
    others: str = ""
    """Further values that may change the size in an unknown direction."""

    def is_smaller(self, other: Size) -> bool:
        is_comparable = self.others == other.others and self.numbers != other.numbers
        return is_comparable and all(own <= theirs for own, theirs in zip(self.numbers, other.numbers, strict=True))


def get_size(job: TrainJob, values: Mapping[str, Any], metrics: Collection[str]) -> Size:
    """The size of the trial with `values`, as far as it matters to `metrics`."""
    if not metrics:
        return Size()
    has_rank = job.artifact_kind == "adapter" or "model.trainable_parameters" in metrics or "method.name" in values
    keys = ("method.remaining", *(["adapter.r"] if has_rank else []))
    known = (*NEUTRAL_KEYS, "method.remaining", "adapter.r")
    others = {key: value for key, value in values.items() if not any(fnmatchcase(key, name) for name in known)}
    return Size(tuple(value_of(job, key, values) or 0.0 for key in keys), repr(sorted(others.items())))
