"""Validates the sites' updates before aggregation."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import median_low

import torch
from safetensors import SafetensorError

from lmray.errors import ArtifactError
from lmray.federate.aggregation import Sent, Way
from lmray.federate.messages import Answer
from lmray.models.lora_delta import Changes, norm

NUMBERS = ("samples", "steps", "seconds", "step_seconds", "cpu_seconds")
"""Metrics that a `TrainResult` must include."""
LEAST, MOST = 1e-9, 1e15
"""Exclusive bounds on those metrics, which are used for planning."""
OTHER_PLAN = "does not match the site's plan"


@dataclass(frozen=True)
class Judged:
    """A decoded update. `rejection`: the reason why it is rejected, or empty."""

    site: str
    layers: Changes
    norm: float = 0.0
    refused: str = ""


def judged(
    mode: Way, upload: Sent, result: Answer, *, base: str, shapes: Mapping[str, tuple[int, int]] | None
) -> Judged:
    """Decodes and checks one update on its own. `base`: digest of the expected base model. `shapes`: output and input
    features of the layers it may adapt; None under secure aggregation, which hides the update."""
    if result.base != base:
        return Judged(upload.site, {}, refused="was trained with a different base model or tokenizer")
    if invalid := [name for name in NUMBERS if not _is_in_range(result.numbers.get(name))]:
        return Judged(upload.site, {}, refused=f"lacks a valid {', '.join(f'`{name}`' for name in invalid)}")
    if shapes is None:
        return Judged(upload.site, {})
    try:
        layers = mode.learned(upload)
    except (ArtifactError, SafetensorError) as error:
        return Judged(upload.site, {}, refused=f"cannot be read: {getattr(error, 'found', error)}")
    except RuntimeError:  # its shape differs from the site's previous upload
        return Judged(upload.site, {}, refused=OTHER_PLAN)
    if not layers or any(
        shapes.get(name) != (len(product.b_Or), product.a_rI.shape[1]) for name, product in layers.items()
    ):
        return Judged(upload.site, {}, refused=OTHER_PLAN)
    if not all(torch.isfinite(side).all() for product in layers.values() for side in product):
        return Judged(upload.site, layers, refused="contains NaN or infinity")
    return Judged(upload.site, layers, norm(layers))


def _is_in_range(value: object) -> bool:
    return isinstance(value, int | float) and LEAST < value < MOST


def strange(mode: Way, global_adapter: bytes, updates: Sequence[Judged]) -> dict[str, str]:
    """By site, the rejection of each update that cannot be aggregated with the others and `global_adapter`."""
    layers = {update.site: update.layers for update in updates if update.layers and not update.refused}
    return dict.fromkeys(mode.strangers(global_adapter, layers), OTHER_PLAN)


def outsized(updates: Sequence[Judged], previous_norms: Sequence[float], max_ratio: float | None) -> dict[str, str]:
    """By site, the rejection of each update whose norm exceeds `max_ratio` times the median, with previous norms."""
    norms = [update.norm for update in updates if not update.refused] + list(previous_norms)
    if max_ratio is None or len(norms) < 2:
        return {}
    median = median_low(norms)
    return {
        update.site: f"is {update.norm / median:,.0f} times as large as the others' (allowed: {max_ratio:g} times)"
        for update in updates
        if not update.refused and median > 0 and update.norm > max_ratio * median
    }
