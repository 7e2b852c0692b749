"""Base class of the optimizers that store their moments in a low-rank projection.

Shapes: an A x B matrix, A >= B, has moments of A x r and a projection of r x B.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import prod
from typing import TYPE_CHECKING, Annotated, Any, ClassVar

from pydantic import Field

from lmray.components.optim.base import OptimizerConfig, ParamGroups, Shapes, split_weight_decay
from lmray.errors import ConfigError

if TYPE_CHECKING:
    import torch


class ProjectedOptimizer(OptimizerConfig):
    """Settings shared by GaLore and APOLLO."""

    packages = ("bitsandbytes",)
    options: ClassVar[dict[str, Any]] = {}
    """Further options of the library's parameter groups."""
    rank: Annotated[int, Field(ge=1)] = 128
    """Rank of the projection. Matrices whose smaller dimension does not exceed it are not projected."""
    update_proj_gap: Annotated[int, Field(ge=1)] = 200
    """Steps between two updates of the projection."""
    scale: Annotated[float, Field(gt=0.0)] = 1.0
    """Scale factor of the projected update."""

    def check(self, shapes: Shapes, *, device: str) -> None:
        if not any(map(self._is_projected, shapes)):
            found = f"`{self.name}` only projects matrices wider than its rank {self.rank}, and none is trained"
            raise ConfigError("train.optim", found, hint="train the full model, or use `adamw_torch`")
        super().check(shapes, device=device)

    def split_groups(self, groups: ParamGroups, weight_decay: float) -> list[dict[str, Any]]:
        """Splits `groups` into projected and unprojected parameters."""
        projection = {"rank": self.rank, "update_proj_gap": self.update_proj_gap, "scale": self.scale, **self.options}
        split = [
            {**group, **extra, "params": [p for p in group["params"] if self._is_projected(p.shape) == projected]}
            for group in split_weight_decay(groups, weight_decay)
            for projected, extra in ((True, projection), (False, {}))
        ]
        return [group for group in split if group["params"]]

    def state_bytes(self, shapes: Shapes) -> int:
        return sum(4 * self._count_state_elements(shape) for shape in shapes)

    def _count_state_elements(self, shape: Sequence[int]) -> int:
        return 2 * max(shape) * self.rank + min(shape) * self.rank if self._is_projected(shape) else 2 * prod(shape)

    def _is_projected(self, shape: Sequence[int]) -> bool:
        return len(shape) == 2 and min(shape) > self.rank


def register_projector_hooks(
    optimizer: torch.optim.Optimizer, make: Callable[..., Any], names: Sequence[str]
) -> torch.optim.Optimizer:
    """Makes the `state_dict` hold the projectors' attributes `names`, not the objects; `make` rebuilds them on load.

    A projection is a slice of a column-major LAPACK result. After each step it is copied to a contiguous tensor, the
    layout it has in a checkpoint: matmuls on another layout may round differently, so a resumed run would diverge from
    an uninterrupted one. The copy also frees the rest of the matrix.
    """

    def serialize_projectors(_: torch.optim.Optimizer, state_dict: dict[str, Any]) -> dict[str, Any]:
        state = {
            index: {
                key: {name: getattr(value, name) for name in names} if key == "projector" else value
                for key, value in param_state.items()
            }
            for index, param_state in state_dict["state"].items()
        }
        return {**state_dict, "state": state}

    def rebuild_projectors(loaded: torch.optim.Optimizer) -> None:
        for group in loaded.param_groups:
            for param_state in (loaded.state[parameter] for parameter in group["params"] if parameter in loaded.state):
                if "projector" in param_state:
                    settings = {name: group[name] for name in ("update_proj_gap", "scale", "proj_type")}
                    values = param_state["projector"]
                    param_state["projector"] = make(group["rank"], **settings)
                    vars(param_state["projector"]).update(values)

    def compact_projectors(stepped: torch.optim.Optimizer, *_: object) -> None:
        for projector in (state["projector"] for state in stepped.state.values() if "projector" in state):
            for name in names:
                setattr(projector, name, _compact(getattr(projector, name)))

    optimizer.register_step_post_hook(compact_projectors)
    optimizer.register_state_dict_post_hook(serialize_projectors)
    optimizer.register_load_state_dict_post_hook(rebuild_projectors)
    return optimizer


def _compact(value: object) -> object:
    """A contiguous tensor that owns exactly its storage."""
    import torch

    if not isinstance(value, torch.Tensor):
        return value
    is_view = value.untyped_storage().nbytes() > value.nbytes
    return value.clone(memory_format=torch.contiguous_format) if is_view or not value.is_contiguous() else value
