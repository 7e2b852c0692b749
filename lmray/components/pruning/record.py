"""`pruning.json`, saved with a pruned model: the retained units and the parent model."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

from pydantic import Field, ValidationError, model_validator

from lmray.components.pruning.structure import UNIT_KINDS, LayerSizes, UnitKind
from lmray.config import Config
from lmray.errors import ArtifactError, ConfigError
from lmray.models.loading.merge_to_disk import PRUNING_FILE
from lmray.store.storage.files import write_json

KeptUnits = Mapping[UnitKind, Sequence[Sequence[int]]]
"""Sorted indices of the retained units, by kind and layer."""


class WeightCounts(Config):
    """A number of weights before and after pruning."""

    before: int = Field(ge=1)
    after: int = Field(ge=1)


class ParentModel(Config):
    """The model that was pruned, in the format of an artifact's `base`."""

    source: str
    revision: str | None = None
    digest: str


class PruningRecord(Config):
    """The record of a pruned model: the `kept` units, indexed by the parent's `sizes`."""

    shape: Literal["uniform", "padded", "hetero"]
    """`uniform`: equal layer sizes. `padded`: narrower layers are zero-padded. `hetero`: per-layer widths."""
    asked: float = Field(gt=0, le=1)
    """The requested fraction of prunable weights."""
    remaining: float = Field(gt=0, le=1)
    """The fraction of prunable weights actually retained."""
    parent: ParentModel
    prunable: WeightCounts
    """Weights in prunable units, not counting the zeros of a `padded` layer."""
    parameters: WeightCounts
    """Parameters of the full model as saved."""
    sizes: LayerSizes
    kept: dict[UnitKind, list[list[int]]]
    """Indices of the retained units, by kind and layer. A layer without any was dropped."""

    @model_validator(mode="after")
    def _check_consistency(self) -> PruningRecord:
        sizes = self.sizes
        if sorted(self.kept) != sorted(UNIT_KINDS):
            raise ValueError(f"`kept` holds {', '.join(self.kept) or 'nothing'}, but needs {', '.join(UNIT_KINDS)}")
        for kind, layers in self.kept.items():
            _check_layers(kind, layers, sizes)
        if self.shape == "uniform":
            _check_uniform(self.kept)
        retained = count_kept_weights(self.kept, sizes)
        if (self.prunable.before, self.prunable.after) != (sizes.prunable, retained):
            raise ValueError(f"`prunable` must be {sizes.prunable} before and {retained} after, by `sizes` and `kept`")
        return self

    def save(self, folder: Path) -> None:
        """Writes the record into the model folder."""
        write_json(folder / PRUNING_FILE, self.model_dump(mode="json"))

    @classmethod
    def load(cls, folder: Path) -> PruningRecord | None:
        """The record in `folder`; None if unpruned. Raises ArtifactError if it is corrupt or inconsistent."""
        path = folder / PRUNING_FILE
        if not path.is_file():
            return None
        try:
            return cls.model_validate_json(path.read_bytes())
        except ValidationError as error:
            problem = f"is not a valid pruning record: {_first_problem(error)}"
            raise ArtifactError(str(path), problem, hint="copy the model again, or prune it again") from None


def make_pruning_record(
    sizes: LayerSizes, kept: KeptUnits, *, shape: str, asked: float, parent: Mapping[str, Any], parameters: WeightCounts
) -> PruningRecord:
    """The record for the units `kept` and the requested fraction `asked`. Raises ConfigError if it is inconsistent,
    such as layers of different sizes under `uniform`."""
    prunable = WeightCounts(before=sizes.prunable, after=count_kept_weights(kept, sizes))
    try:
        return PruningRecord(
            shape=shape,  # type: ignore[arg-type]  # checked by the class
            asked=asked,
            remaining=prunable.after / prunable.before,
            parent=ParentModel(**{name: parent.get(name) for name in ParentModel.model_fields}),  # type: ignore[arg-type]
            prunable=prunable,
            parameters=parameters,
            sizes=sizes,
            kept={kind: [list(units) for units in kept[kind]] for kind in UNIT_KINDS},
        )
    except ValidationError as error:
        raise ConfigError("method", f"leaves no valid model: {_first_problem(error)}") from None


def count_kept_weights(kept: KeptUnits, sizes: LayerSizes) -> int:
    """The number of prunable weights in the units `kept`."""
    costs = {kind: sizes.costs(kind) for kind in UNIT_KINDS}
    return sum(costs[kind][unit] for kind in kept for units in kept[kind] for unit in units)


def _check_layers(kind: UnitKind, layers: list[list[int]], sizes: LayerSizes) -> None:
    if len(layers) != sizes.layers:
        raise ValueError(f"`kept.{kind}` has {len(layers)} layers of {sizes.layers}")
    count = sizes.units(kind)
    for index, units in enumerate(layers):
        if units != sorted(set(units)) or not set(units) <= set(range(count)):
            raise ValueError(f"`kept.{kind}` of layer {index} is not sorted, or has an index beyond {count}")
    if not any(layers):
        raise ValueError(f"`kept.{kind}` is empty in every layer")


def kept_layers(kept: KeptUnits) -> list[int]:
    """Indices of the layers that retain any unit."""
    return [index for index, units in enumerate(zip(*(kept[kind] for kind in UNIT_KINDS), strict=True)) if any(units)]


def _check_uniform(kept: KeptUnits) -> None:
    for kind in UNIT_KINDS:
        counts = sorted({len(kept[kind][index]) for index in kept_layers(kept)})
        if len(counts) > 1:
            raise ValueError(f"`kept.{kind}` has {counts[0]} to {counts[-1]} units per layer, which is not uniform")


def _first_problem(error: ValidationError) -> str:
    problem = error.errors()[0]
    where = ".".join(map(str, problem["loc"]))
    return f"{where}: {problem['msg']}" if where else problem["msg"]
