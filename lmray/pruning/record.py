"""`pruning.json`, saved with a pruned model: the retained units and the parent model."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

from pydantic import Field, ValidationError, model_validator

from lmray.config import Config
from lmray.errors import ArtifactError, ConfigError
from lmray.models.loading.merge_to_disk import PRUNING
from lmray.pruning.structure import KINDS, Kind, Sizes
from lmray.storage.files import write_json

KeptUnits = Mapping[Kind, Sequence[Sequence[int]]]
"""Sorted indices of the retained units, by kind and layer."""


class Counts(Config):
    """A number of weights before and after pruning."""

    before: int = Field(ge=1)
    after: int = Field(ge=1)


class Parent(Config):
    """The model that was pruned, in the format of an artifact's `base`."""

    source: str
    revision: str | None = None
    digest: str


class Pruning(Config):
    """The record of a pruned model: the `kept` units, indexed by the parent's `sizes`."""

    shape: Literal["uniform", "padded", "hetero"]
    """`uniform`: equal layer sizes. `padded`: narrower layers are zero-padded. `hetero`: per-layer widths."""
    asked: float = Field(gt=0, le=1)
    """The requested fraction of prunable weights."""
    remaining: float = Field(gt=0, le=1)
    """The fraction of prunable weights actually retained."""
    parent: Parent
    prunable: Counts
    """Weights in prunable units, not counting the zeros of a `padded` layer."""
    parameters: Counts
    """Parameters of the full model as saved."""
    sizes: Sizes
    kept: dict[Kind, list[list[int]]]
    """Indices of the retained units, by kind and layer. A layer without any was dropped."""

    @model_validator(mode="after")
    def _check_consistency(self) -> Pruning:
        sizes = self.sizes
        if sorted(self.kept) != sorted(KINDS):
            raise ValueError(f"`kept` holds {', '.join(self.kept) or 'nothing'}, but needs {', '.join(KINDS)}")
        for kind, layers in self.kept.items():
            _check_layers(kind, layers, sizes)
        if self.shape == "uniform":
            _check_uniform(self.kept)
        retained = num_kept(self.kept, sizes)
        if (self.prunable.before, self.prunable.after) != (sizes.prunable, retained):
            raise ValueError(f"`prunable` must be {sizes.prunable} before and {retained} after, by `sizes` and `kept`")
        return self

    def save(self, folder: Path) -> None:
        """Writes the record into the model folder."""
        write_json(folder / PRUNING, self.model_dump(mode="json"))

    @classmethod
    def beside(cls, folder: Path) -> Pruning | None:
        """The record in `folder`; None if unpruned. Raises ArtifactError if it is corrupt or inconsistent."""
        path = folder / PRUNING
        if not path.is_file():
            return None
        try:
            return cls.model_validate_json(path.read_bytes())
        except ValidationError as error:
            hint = "copy the model again, or prune it again"
            raise ArtifactError(
                str(path), f"is not a valid pruning record: {_first_problem(error)}", hint=hint
            ) from None


def record_of(
    sizes: Sizes, kept: KeptUnits, *, shape: str, asked: float, parent: Mapping[str, Any], parameters: Counts
) -> Pruning:
    """The record for the units `kept` and the requested fraction `asked`. Raises ConfigError if it is inconsistent,
    such as layers of different sizes under `uniform`."""
    prunable = Counts(before=sizes.prunable, after=num_kept(kept, sizes))
    try:
        return Pruning(
            shape=shape,  # type: ignore[arg-type]  # checked by the class
            asked=asked,
            remaining=prunable.after / prunable.before,
            parent=Parent(**{name: parent.get(name) for name in Parent.model_fields}),  # type: ignore[arg-type]
            prunable=prunable,
            parameters=parameters,
            sizes=sizes,
            kept={kind: [list(units) for units in kept[kind]] for kind in KINDS},
        )
    except ValidationError as error:
        raise ConfigError("method", f"leaves no valid model: {_first_problem(error)}") from None


def num_kept(kept: KeptUnits, sizes: Sizes) -> int:
    """The number of prunable weights in the units `kept`."""
    costs = {kind: sizes.costs(kind) for kind in KINDS}
    return sum(costs[kind][unit] for kind in kept for units in kept[kind] for unit in units)


def _check_layers(kind: Kind, layers: list[list[int]], sizes: Sizes) -> None:
    if len(layers) != sizes.layers:
        raise ValueError(f"`kept.{kind}` has {len(layers)} layers of {sizes.layers}")
    for index, units in enumerate(layers):
        if units != sorted(set(units)) or not set(units) <= set(range(sizes.units(kind))):
            raise ValueError(
                f"`kept.{kind}` of layer {index} is not sorted, or has an index beyond {sizes.units(kind)}"
            )
    if not any(layers):
        raise ValueError(f"`kept.{kind}` is empty in every layer")


def kept_layers(kept: KeptUnits) -> list[int]:
    """Indices of the layers that retain any unit."""
    return [index for index, units in enumerate(zip(*(kept[kind] for kind in KINDS), strict=True)) if any(units)]


def _check_uniform(kept: KeptUnits) -> None:
    for kind in KINDS:
        counts = sorted({len(kept[kind][index]) for index in kept_layers(kept)})
        if len(counts) > 1:
            raise ValueError(f"`kept.{kind}` has {counts[0]} to {counts[-1]} units per layer, which is not uniform")


def _first_problem(error: ValidationError) -> str:
    problem = error.errors()[0]
    where = ".".join(map(str, problem["loc"]))
    return f"{where}: {problem['msg']}" if where else problem["msg"]
