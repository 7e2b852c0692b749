"""How adapters of sites become one that they all go on from: by their products, or by their factors.

By products each site keeps an adapter of its own, of any rank. What all have come to, G, lies beneath it as a change of
the base's weights, less the site's own share of it: W + G - s B A + s B A. So every site begins a round with the same
model, exactly, and nothing that its optimizer knows is lost. What it learned is s (B' A' - B A).
(Wang et al., "FLoRA", arXiv 2409.05976, start a new adapter in every round instead.)

By factors all sites have the same adapter, whose weights are set to the mean before each round.
"""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from statistics import mode
from typing import Any

import torch
from safetensors.torch import load, load_file, save

from lmray.aggregators.base import Aggregator, Update
from lmray.federate.jobs import rule_of
from lmray.federate.messages import Ask
from lmray.federate.privacy import noisy_mean
from lmray.job import FederateJob, Privacy
from lmray.models.lora_delta import (
    CONFIG,
    PREFIX,
    WEIGHTS,
    Changes,
    factors_of,
    packed,
    scaled,
    unpacked,
    write_changes,
)
from lmray.ops.low_rank_mean import LowRank, stacked
from lmray.storage.files import write_atomic, write_json


@dataclass(frozen=True)
class Sent:
    """What a site has sent."""

    site: str
    adapter: bytes
    config: Mapping[str, Any]
    """PEFT's, by the site's plan."""
    before: bytes = b""
    """The adapter that it began the round with, where that was its own."""


class Way(ABC):
    """One of the two."""

    def __init__(self, aggregator: Aggregator):
        self.aggregator = aggregator

    @abstractmethod
    def sent(self, folder: Path) -> bytes:
        """At a site: what it sends of the adapter in `folder`, by PEFT's names."""
        raise NotImplementedError

    @abstractmethod
    def given(self, ask: Ask, own: Path | None, scratch: Path) -> dict[str, Any]:
        """At a site: what a `Part` is given, besides its steps. `own`: the folder of the adapter that it goes on
        with."""
        raise NotImplementedError

    @abstractmethod
    def learned(self, sent: Sent) -> dict[str, LowRank]:
        """What a site changed in a round. Raises ArtifactError for an adapter that is none."""
        raise NotImplementedError

    def longer(self, layers: Changes, times: float) -> Changes:
        """What a site has learned, as if it had gone on in the same direction; as it is, by factors."""
        return layers

    def strangers(self, together: bytes, learned: Mapping[str, Changes]) -> list[str]:
        """Sites of `learned` whose adapters cannot be merged with the others' and with `together`."""
        return []

    @abstractmethod
    def merged(self, together: bytes, updates: Sequence[Update], *, share: float = 1.0) -> bytes:
        """What all have come to after a round; `share`: of what was learned in it."""
        raise NotImplementedError

    @abstractmethod
    def write(self, folder: Path, together: bytes, config: Mapping[str, Any]) -> None:
        """Writes that as an adapter in PEFT's layout; `config` is PEFT's, of the job."""
        raise NotImplementedError


class Products(Way):
    """`dtype`: what adapters are sent in. What rounding takes stays at the site: it takes away what it sent, and goes
    on with what it has."""

    def __init__(self, aggregator: Aggregator, dtype: torch.dtype = torch.float32):
        super().__init__(aggregator)
        self.dtype = dtype

    def sent(self, folder: Path) -> bytes:
        return save({name: tensor.to(self.dtype) for name, tensor in load_file(folder / WEIGHTS).items()})

    def given(self, ask: Ask, own: Path | None, scratch: Path) -> dict[str, Any]:
        all_of_it, mine = unpacked(ask.together), {}
        if own is not None:
            config = json.loads((own / CONFIG).read_text(encoding="utf-8"))
            mine = scaled(factors_of(load(self.sent(own)), str(own)), config)
        beneath = {layer: _less(all_of_it.get(layer), mine.get(layer)) for layer in {**all_of_it, **mine}}
        return {"beneath": beneath, "adapter": own if ask.begins == 0 else None}

    def learned(self, sent: Sent) -> dict[str, LowRank]:
        after, before = (_scaled(one, sent) for one in (sent.adapter, sent.before))
        return {layer: _less(one, before.get(layer)) for layer, one in after.items()}

    def longer(self, layers: Changes, times: float) -> Changes:
        return _times(layers, times)

    def merged(self, together: bytes, updates: Sequence[Update], *, share: float = 1.0) -> bytes:
        smaller = [Update(one.site, one.counts, _times(one.layers, share)) for one in updates]
        return packed(self.aggregator.combined(smaller, onto=unpacked(together)), self.dtype)

    def write(self, folder: Path, together: bytes, config: Mapping[str, Any]) -> None:
        write_changes(folder, unpacked(together), config)


class Factors(Way):
    """Adapters are sent as they are."""

    def __init__(self, aggregator: Aggregator, privacy: Privacy | None = None, num_sites: int = 1):
        super().__init__(aggregator)
        self.privacy, self.num_sites = privacy, num_sites

    def sent(self, folder: Path) -> bytes:
        return (folder / WEIGHTS).read_bytes()

    def given(self, ask: Ask, own: Path | None, scratch: Path) -> dict[str, Any]:
        if not ask.together:
            return {}
        write_atomic(scratch / WEIGHTS, ask.together)
        return {"adapter": scratch}

    def learned(self, sent: Sent) -> dict[str, LowRank]:
        return factors_of(load(sent.adapter), f"site `{sent.site}`")

    def strangers(self, together: bytes, learned: Mapping[str, Changes]) -> list[str]:
        kinds = {site: self._kind(layers) for site, layers in learned.items()}
        usual = [self._kind(factors_of(load(together), "the last round"))] if together else list(kinds.values())
        return [site for site, kind in kinds.items() if kind != mode(usual)]

    def _kind(self, layers: Changes) -> tuple[tuple[str, int | bytes], ...]:
        """What is to be the same everywhere: ranks, and the factors A where they are shared."""
        shares = self.aggregator.shares_a
        return tuple((name, _digest(one.a_rI) if shares else one.rank) for name, one in sorted(layers.items()))

    def merged(self, together: bytes, updates: Sequence[Update], *, share: float = 1.0) -> bytes:
        if self.privacy is None:
            found = self.aggregator.combined(updates)
        else:
            before = factors_of(load(together), "the last round") if together else {}
            found = noisy_mean(updates, before, self.privacy, num_sites=self.num_sites)
        sides = {"A": 1, "B": 0}
        names = {
            f"{PREFIX}{layer}.lora_{side}.weight": one[at] for layer, one in found.items() for side, at in sides.items()
        }
        return save({name: tensor.contiguous() for name, tensor in names.items()})

    def write(self, folder: Path, together: bytes, config: Mapping[str, Any]) -> None:
        write_json(folder / CONFIG, dict(config))
        write_atomic(folder / WEIGHTS, together)


def way_of(job: FederateJob) -> Way:
    """That of `job`."""
    rule = rule_of(job)
    if rule.averages == "factors":
        return Factors(rule, job.protect.privacy, len(job.sites))
    return Products(rule, getattr(torch, job.send_dtype))


def named(tensors: Sequence[Any], layers: Iterable[str]) -> dict[str, LowRank]:
    """Factors of `layers` from arrays in the order of PEFT's names."""
    names = sorted(f"{PREFIX}{layer}.lora_{side}.weight" for layer in layers for side in "AB")
    found = {name: torch.as_tensor(one).float() for name, one in zip(names, tensors, strict=True)}
    return factors_of(found, "the sum of what sites learned")


def _scaled(content: bytes, sent: Sent) -> dict[str, LowRank]:
    return scaled(factors_of(load(content), f"site `{sent.site}`"), sent.config) if content else {}


def _less(one: LowRank | None, other: LowRank | None) -> LowRank:
    """`one` without `other`, of which one may be missing."""
    if other is None:
        assert one is not None
        return one
    return stacked([other], [-1.0]) if one is None else stacked([one, other], [1.0, -1.0])


def _digest(tensor: torch.Tensor) -> bytes:
    return sha256(tensor.contiguous().view(torch.uint8).numpy().tobytes()).digest()


def _times(layers: Changes, share: float) -> Changes:
    return layers if share == 1.0 else {name: stacked([one], [share]) for name, one in layers.items()}
