"""Measures how much of an adapter's update is left when the merged weights are rounded to their stored dtype.

A weight in bfloat16 rounds back to its old value unless it has changed by 0.2 to 0.4 %, so a merge can undo most of a
short or gentle run. The share that is left of a tensor's update is the projection of the rounded update onto the exact
one. It needs no forward pass, and so also covers what a probe of text would miss: a vision tower, or a rare expert.

A merge that would lose the update is written in float32, and its config tells `dtype: auto` to keep that.

Imports of torch are local: the result is also read beside a cached merge. Shapes: S sampled values of a tensor.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from lmray.common.logs import get_logger
from lmray.store.storage.files import read_json, write_json

if TYPE_CHECKING:
    import torch
    from transformers import PreTrainedConfig

MIN_KEPT = 0.9
"""A merge that keeps less of the update is lossy."""
NUM_SAMPLED = 2**14
MIN_RELATIVE_UPDATE = 3e-7
"""A smaller change of a tensor is the noise of float32, as from an untrained DoRA."""
ROUNDING_FILE = "rounding.json"
FLOAT32_KEY = "lmray_needs_float32"
"""The key in the config of a model whose weights would lose a merged update in 16 bits."""
FLOAT32_REASON = "the model has a merged adapter that 16 bits would round away"
WIDENED = "float32"
"""The revision of an adapter's merge that needs float32."""
ROUNDED = "rounded"
"""The revision of an adapter's merge in the dtype of its base model, whatever that loses."""
logger = get_logger(__name__)


@dataclass(frozen=True)
class MergeRounding:
    """The share of an adapter's update that is `kept` when the merged weights are rounded to `dtype`."""

    dtype: str
    kept: float

    @property
    def is_lossy(self) -> bool:
        return self.kept < MIN_KEPT

    def __str__(self) -> str:
        return f"rounding to {self.dtype} keeps only about {self.kept:.0%} of the adapter's change to the weights"

    def warn_if_lossy(self, where: str, *, hint: str) -> list[str]:
        """Logs a warning if the merge is lossy, and returns the warnings that it has logged."""
        if not self.is_lossy:
            return []
        warning = f"{self}; hint: {hint}"
        logger.warning("%s: %s", where, warning)
        return [warning]

    def save(self, folder: Path) -> None:
        write_json(folder / ROUNDING_FILE, asdict(self))

    @classmethod
    def read(cls, folder: Path) -> MergeRounding:
        """What was saved beside the cached merge in `folder`."""
        return cls(**read_json(folder / ROUNDING_FILE, hint=f"remove {folder}, so that the adapter is merged again"))


def require_float32(config: PreTrainedConfig) -> None:
    """Marks the model of `config` as one that 16 bits would undo."""
    for section in (config, config.get_text_config()):
        setattr(section, FLOAT32_KEY, True)


def needs_float32(folder: Path) -> bool:
    """Whether the model in `folder` has the mark of `require_float32`, and has not been rounded since."""
    path = folder / "config.json"
    config = read_json(path, hint="copy or download it again") if path.is_file() else None
    if not isinstance(config, dict) or not config.get(FLOAT32_KEY) or config.get("quantization_config"):
        return False
    return (config.get("dtype") or config.get("torch_dtype")) == "float32"


def keep_merged_update(dtype: str, folder: Path) -> str:
    """`dtype`, with float32 in place of `auto` if the model in `folder` needs it. Another type gets a warning."""
    if dtype == "float32" or not needs_float32(folder):
        return dtype
    if dtype == "auto":
        return "float32"
    _warn_of_rounding(dtype, folder)
    return dtype


@cache
def _warn_of_rounding(dtype: str, folder: Path) -> None:
    """Warns once for each `folder`."""
    logger.warning(f"the dtype is {dtype}, and {FLOAT32_REASON}; hint: `model.dtype=auto`")


class RoundingMeter:
    """Averages the kept share over tensors. Each counts by its number of changed values, not by the size of its update:
    a few rows that were trained in full would otherwise hide the loss of everything else."""

    def __init__(self, dtype: torch.dtype):
        self._dtype = dtype
        self._num_changed = 0.0
        self._num_kept = 0.0

    def add(self, before_S: torch.Tensor, merged: torch.Tensor) -> None:
        """Counts the unrounded tensor `merged`. `before_S`: its `sample_values` before the merge."""
        after_S = sample_values(merged)
        self.add_samples(before_S, after_S, after_S, merged.numel())

    def add_samples(self, before_S: torch.Tensor, exact_S: torch.Tensor, written_S: torch.Tensor, size: int) -> None:
        """Counts a tensor of `size` values, which the adapter moves from `before_S` to `exact_S`, and which is rounded
        from `written_S`."""
        update_S = exact_S - before_S
        if update_S.norm() <= MIN_RELATIVE_UPDATE * before_S.norm():
            return

        # What rounding does to the base model itself is no loss of the adapter's.
        rounded_update_S = written_S.to(self._dtype).float() - before_S.to(self._dtype).float()
        kept = float((rounded_update_S * update_S).sum() / update_S.square().sum())
        num_changed = size * float((update_S != 0).float().mean())
        self._num_changed += num_changed
        self._num_kept += kept * num_changed

    def summarize(self) -> MergeRounding:
        kept = self._num_kept / self._num_changed if self._num_changed else 1.0
        return MergeRounding(str(self._dtype).removeprefix("torch."), kept)


def sample_values(tensor: torch.Tensor) -> torch.Tensor:
    """(S,) a float32 copy of some values of `tensor`, from the same places in every tensor of its size."""
    import torch

    values = tensor.detach().flatten()
    if len(values) > NUM_SAMPLED:
        places_S = torch.randint(len(values), (NUM_SAMPLED,), generator=torch.Generator().manual_seed(0))
        values = values[places_S.to(values.device)]
    return values.to("cpu", torch.float32, copy=True)
