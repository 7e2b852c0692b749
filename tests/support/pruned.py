"""A pruning method config for tiny models, and synthetic mask logs and events of a pruning run."""

from __future__ import annotations

import math
import random
from typing import Any

TINY_ATP: dict[str, Any] = {
    "name": "atp",
    "remaining": 0.6,
    "multiple_of": 8,
    "recovery": "masked",
    "search_fraction": 0.25,
    "gate": "gumbel",  # the harder case for resume: each step's noise must be reproduced
    "generator_learning_rate": 0.03,
}


def make_mask_log(*, layers: int, steps: int, every: int, frozen: int) -> list[dict[str, Any]]:
    """A mask log with a line every `every` steps up to `steps`; middle layers lose more, until step `frozen`."""
    rng = random.Random(0)
    lines = []
    for step in range(0, steps + 1, every):
        progress = min(step / max(frozen, 1), 1.0)
        lost = [progress * (0.2 + 0.5 * math.sin(math.pi * (layer + 0.5) / layers)) for layer in range(layers)]
        noise = 0.0 if step >= frozen else 0.05
        kept = [max(0.1, 1 - fraction + noise * (rng.random() - 0.5)) for fraction in lost]
        groups = [max(1, round(4 * fraction)) for fraction in kept]
        channels = [64 * max(1, round(24 * fraction)) for fraction in kept]
        remaining = sum(kept) / layers
        phase = "frozen" if step >= frozen else "search"
        lines.append({"step": step, "remaining": remaining, "groups": groups, "channels": channels, "phase": phase})
    return lines


def make_pruning_events(*, steps: int, frozen: int) -> list[dict[str, Any]]:
    """One event per step: the retained fraction falls to 0.6, and R with it; G rises, then falls to 0 at `frozen`."""
    events = []
    for step in range(1, steps + 1):
        progress = min(step / frozen, 1.0)
        kept = 1 - 0.4 * progress
        removed = 0.0 if step >= frozen else 8 * progress * (1.1 - progress)
        metrics = {"prune.remaining": kept, "prune.budget_loss": math.log(kept / 0.6), "prune.removed_norm": removed}
        events.append({"step": step, "train.loss": 2 + math.exp(-step / 10), **metrics})
    return events
