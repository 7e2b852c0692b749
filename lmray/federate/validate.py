"""Validates the sites' updates before aggregation."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import median_low

import torch
from safetensors import SafetensorError

from lmray.errors import ArtifactError
from lmray.federate.aggregation import AggregationMode, SiteUpload
from lmray.federate.messages import TrainResult
from lmray.models.lora_delta import LoraDeltas, compute_delta_norm

REQUIRED_METRICS = ("rows", "samples", "steps", "seconds", "step_seconds", "cpu_seconds")
MIN_METRIC, MAX_METRIC = 1e-9, 1e15
"""Exclusive bounds on those metrics, which are used for weighting and planning."""
PLAN_MISMATCH = "does not match the site's plan"


@dataclass(frozen=True)
class CheckedUpdate:
    """A decoded update. `rejection`: the reason why it is rejected, or empty."""

    site: str
    layers: LoraDeltas
    norm: float = 0.0
    rejection: str = ""


def check_update(
    mode: AggregationMode,
    upload: SiteUpload,
    result: TrainResult,
    *,
    base: str,
    shapes: Mapping[str, tuple[int, int]] | None,
) -> CheckedUpdate:
    """Decodes and checks one update on its own. `base`: digest of the expected base model. `shapes`: output and input
    features of the layers it may adapt; None under secure aggregation, which hides the update."""
    if result.base != base:
        return CheckedUpdate(upload.site, {}, rejection="was trained with a different base model or tokenizer")
    if invalid := [name for name in REQUIRED_METRICS if not _is_in_range(result.numbers.get(name))]:
        return CheckedUpdate(upload.site, {}, rejection=f"lacks a valid {', '.join(f'`{name}`' for name in invalid)}")
    if shapes is None:
        return CheckedUpdate(upload.site, {})
    try:
        layers = mode.extract_update(upload)
    except (ArtifactError, SafetensorError) as error:
        return CheckedUpdate(upload.site, {}, rejection=f"cannot be read: {getattr(error, 'found', error)}")
    except RuntimeError:  # its shape differs from the site's previous upload
        return CheckedUpdate(upload.site, {}, rejection=PLAN_MISMATCH)
    actual = {name: (len(product.b_Or), product.a_rI.shape[1]) for name, product in layers.items()}
    if not layers or any(shapes.get(name) != shape for name, shape in actual.items()):
        return CheckedUpdate(upload.site, {}, rejection=PLAN_MISMATCH)
    if not all(torch.isfinite(side).all() for product in layers.values() for side in product):
        return CheckedUpdate(upload.site, layers, rejection="contains NaN or infinity")
    return CheckedUpdate(upload.site, layers, compute_delta_norm(layers))


def _is_in_range(value: object) -> bool:
    return isinstance(value, int | float) and MIN_METRIC < value < MAX_METRIC


def reject_incompatible(
    mode: AggregationMode, global_adapter: bytes, updates: Sequence[CheckedUpdate]
) -> dict[str, str]:
    """The rejection of each update that cannot be aggregated with the others and `global_adapter`, by site."""
    layers = {update.site: update.layers for update in updates if update.layers and not update.rejection}
    return dict.fromkeys(mode.find_incompatible(global_adapter, layers), PLAN_MISMATCH)


def reject_outsized(
    updates: Sequence[CheckedUpdate], previous_norms: Sequence[float], max_ratio: float | None
) -> dict[str, str]:
    """The rejection, by site, of each update whose norm exceeds `max_ratio` times the median norm. The median includes
    `previous_norms`."""
    norms = [update.norm for update in updates if not update.rejection] + list(previous_norms)
    if max_ratio is None or len(norms) < 2:
        return {}
    median = median_low(norms)
    return {
        update.site: f"is {update.norm / median:,.0f} times as large as the others' (allowed: {max_ratio:g} times)"
        for update in updates
        if not update.rejection and median > 0 and update.norm > max_ratio * median
    }
