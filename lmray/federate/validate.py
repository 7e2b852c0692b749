"""What is wrong with an update, before it touches what the others learned."""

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
"""That an answer has to hold."""
LEAST, MOST = 1e-9, 1e15
"""What none of them comes to: sites are planned by them."""
OTHER_PLAN = "is of another plan than the site's"


@dataclass(frozen=True)
class Judged:
    """An update that is read. `refused`: why it does not count."""

    site: str
    layers: Changes
    norm: float = 0.0
    refused: str = ""


def judged(way: Way, sent: Sent, answer: Answer, *, base: str, shapes: Mapping[str, tuple[int, int]] | None) -> Judged:
    """The update in `answer`, looked at by itself. `base`: digest of the model that all train on. `shapes`:
    outputs and inputs of the layers that an adapter may change; empty where nobody is to see what it is."""
    if answer.base != base:
        return Judged(sent.site, {}, refused="was trained on another base model, or with another tokenizer")
    if unknown := [name for name in NUMBERS if not _is_amount(answer.numbers.get(name))]:
        return Judged(sent.site, {}, refused=f"comes without {', '.join(f'`{name}`' for name in unknown)}")
    if shapes is None:
        return Judged(sent.site, {})
    try:
        layers = way.learned(sent)
    except (ArtifactError, SafetensorError) as error:
        return Judged(sent.site, {}, refused=f"cannot be read: {getattr(error, 'found', error)}")
    except RuntimeError:  # of another shape than what it sent before
        return Judged(sent.site, {}, refused=OTHER_PLAN)
    if not layers or any(shapes.get(name) != (len(one.b_Or), one.a_rI.shape[1]) for name, one in layers.items()):
        return Judged(sent.site, {}, refused=OTHER_PLAN)
    if not all(torch.isfinite(side).all() for one in layers.values() for side in one):
        return Judged(sent.site, layers, refused="holds numbers that are none (NaN or infinity)")
    return Judged(sent.site, layers, norm(layers))


def _is_amount(value: object) -> bool:
    return isinstance(value, int | float) and LEAST < value < MOST


def strange(way: Way, together: bytes, found: Sequence[Judged]) -> dict[str, str]:
    """By site, what cannot be merged with the others'; `together`: what all had come to."""
    return dict.fromkeys(
        way.strangers(together, {one.site: one.layers for one in found if one.layers and not one.refused}), OTHER_PLAN
    )


def outsized(found: Sequence[Judged], before: Sequence[float], most: float | None) -> dict[str, str]:
    """By site, what is too large beside the others and what counted `before`; `most`: times the median."""
    norms = [one.norm for one in found if not one.refused] + list(before)
    if most is None or len(norms) < 2:
        return {}
    usual = median_low(norms)
    return {
        one.site: f"is {one.norm / usual:,.0f} times as large as the others' (allowed: {most:g} times)"
        for one in found
        if not one.refused and usual > 0 and one.norm > most * usual
    }
