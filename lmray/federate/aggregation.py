"""The two modes of aggregating the sites' adapters into a global adapter: by products or by factors.

By products, each site keeps its own adapter, of any rank. The global update G, minus the site's own adapter, is added
to the base weights: W + G - s B A + s B A. So every site starts a round with exactly the same model, and keeps its
optimizer state. Its update is s (B' A' - B A). (Wang et al., "FLoRA", arXiv 2409.05976, start a new adapter in every
round instead.)

By factors, all sites have the same adapter, whose weights are set to the mean before each round.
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

from lmray.components.aggregators.base import Aggregator, SiteUpdate
from lmray.federate.jobs import get_aggregator
from lmray.federate.messages import TrainRequest
from lmray.federate.privacy import compute_noisy_mean
from lmray.job import FederateJob, Privacy
from lmray.models.lora_delta import (
    CONFIG,
    PREFIX,
    WEIGHTS,
    LoraDeltas,
    deserialize_deltas,
    parse_factors,
    scale_factors,
    serialize_deltas,
    write_deltas,
)
from lmray.models.ops.low_rank_mean import LowRank, stack_low_rank
from lmray.store.storage.files import write_atomic, write_json


@dataclass(frozen=True)
class SiteUpload:
    """The adapter that a site sent in a round."""

    site: str
    adapter: bytes
    config: Mapping[str, Any]
    """PEFT config, according to the site's plan."""
    previous_adapter: bytes = b""
    """The adapter it started the round with, if that was its own."""


class AggregationMode(ABC):
    """Defines what sites exchange and how their updates are applied."""

    def __init__(self, aggregator: Aggregator):
        self.aggregator = aggregator

    @abstractmethod
    def serialize(self, folder: Path) -> bytes:
        """Serializes a site's adapter in `folder`, with PEFT's tensor names."""

    @abstractmethod
    def make_round_inputs(self, request: TrainRequest, own_adapter: Path | None, scratch: Path) -> dict[str, Any]:
        """The arguments of a site's local round, other than its steps. `own_adapter`: the adapter that it continues."""

    @abstractmethod
    def extract_update(self, upload: SiteUpload) -> dict[str, LowRank]:
        """A site's update in this round. Raises ArtifactError for an invalid adapter."""

    def extrapolate(self, layers: LoraDeltas, factor: float) -> LoraDeltas:
        """Scales an update as if the site had trained `factor` times as long. No effect when aggregating by factors."""
        return layers

    def find_incompatible(self, global_adapter: bytes, updates: Mapping[str, LoraDeltas]) -> list[str]:
        """The sites whose updates are incompatible with the other sites' and with `global_adapter`."""
        return []

    @abstractmethod
    def aggregate(self, global_adapter: bytes, updates: Sequence[SiteUpdate], *, fraction: float = 1.0) -> bytes:
        """The global adapter after a round, with `fraction` of the round's update applied."""

    @abstractmethod
    def write(self, folder: Path, global_adapter: bytes, config: Mapping[str, Any]) -> None:
        """Writes the global adapter in PEFT format, with the job's PEFT `config`."""


class ProductAggregation(AggregationMode):
    """Aggregation by products. Adapters are sent in `dtype`; the rounding error stays at the site, which subtracts what
    it sent and keeps training its full-precision adapter."""

    def __init__(self, aggregator: Aggregator, dtype: torch.dtype = torch.float32):
        super().__init__(aggregator)
        self.dtype = dtype

    def serialize(self, folder: Path) -> bytes:
        return save({name: tensor.to(self.dtype) for name, tensor in load_file(folder / WEIGHTS).items()})

    def make_round_inputs(self, request: TrainRequest, own_adapter: Path | None, scratch: Path) -> dict[str, Any]:
        global_layers = deserialize_deltas(request.together)
        own_layers = {}
        if own_adapter is not None:
            config = json.loads((own_adapter / CONFIG).read_text(encoding="utf-8"))
            own_layers = scale_factors(parse_factors(load(self.serialize(own_adapter)), str(own_adapter)), config)
        names = {**global_layers, **own_layers}
        offsets = {layer: _subtract(global_layers.get(layer), own_layers.get(layer)) for layer in names}
        return {"base_deltas": offsets, "adapter": own_adapter if request.begins == 0 else None}

    def extract_update(self, upload: SiteUpload) -> dict[str, LowRank]:
        after, before = (_load_scaled(value, upload) for value in (upload.adapter, upload.previous_adapter))
        return {layer: _subtract(value, before.get(layer)) for layer, value in after.items()}

    def extrapolate(self, layers: LoraDeltas, factor: float) -> LoraDeltas:
        return _scale(layers, factor)

    def aggregate(self, global_adapter: bytes, updates: Sequence[SiteUpdate], *, fraction: float = 1.0) -> bytes:
        scaled_updates = [SiteUpdate(update.site, update.weight, _scale(update.layers, fraction)) for update in updates]
        layers = self.aggregator.aggregate(scaled_updates, onto=deserialize_deltas(global_adapter))
        return serialize_deltas(layers, self.dtype)

    def write(self, folder: Path, global_adapter: bytes, config: Mapping[str, Any]) -> None:
        write_deltas(folder, deserialize_deltas(global_adapter), config)


class FactorAggregation(AggregationMode):
    """Aggregation by factors. Adapters are sent unchanged."""

    def __init__(self, aggregator: Aggregator, privacy: Privacy | None = None, num_sites: int = 1):
        super().__init__(aggregator)
        self.privacy = privacy
        self.num_sites = num_sites

    def serialize(self, folder: Path) -> bytes:
        return (folder / WEIGHTS).read_bytes()

    def make_round_inputs(self, request: TrainRequest, own_adapter: Path | None, scratch: Path) -> dict[str, Any]:
        if not request.together:
            return {}
        write_atomic(scratch / WEIGHTS, request.together)
        return {"adapter": scratch}

    def extract_update(self, upload: SiteUpload) -> dict[str, LowRank]:
        return parse_factors(load(upload.adapter), f"site `{upload.site}`")

    def find_incompatible(self, global_adapter: bytes, updates: Mapping[str, LoraDeltas]) -> list[str]:
        signatures = {site: self._get_signature(layers) for site, layers in updates.items()}
        expected = list(signatures.values())
        if global_adapter:
            expected = [self._get_signature(parse_factors(load(global_adapter), "the last round"))]
        return [site for site, signature in signatures.items() if signature != mode(expected)]

    def _get_signature(self, layers: LoraDeltas) -> tuple[tuple[str, int | bytes], ...]:
        """The properties that must be equal at all sites: the ranks, or the factors A if they are shared."""
        shares = self.aggregator.shares_a
        return tuple((name, _hash_tensor(pair.a_rI) if shares else pair.rank) for name, pair in sorted(layers.items()))

    def aggregate(self, global_adapter: bytes, updates: Sequence[SiteUpdate], *, fraction: float = 1.0) -> bytes:
        if self.privacy is None:
            layers = self.aggregator.aggregate(updates)
        else:
            before = parse_factors(load(global_adapter), "the last round") if global_adapter else {}
            layers = compute_noisy_mean(updates, before, self.privacy, num_sites=self.num_sites)
        tensors = {}
        for layer, pair in layers.items():
            tensors |= {f"{PREFIX}{layer}.lora_A.weight": pair.a_rI, f"{PREFIX}{layer}.lora_B.weight": pair.b_Or}
        return save({name: tensor.contiguous() for name, tensor in tensors.items()})

    def write(self, folder: Path, global_adapter: bytes, config: Mapping[str, Any]) -> None:
        write_json(folder / CONFIG, dict(config))
        write_atomic(folder / WEIGHTS, global_adapter)


def make_aggregation_mode(job: FederateJob) -> AggregationMode:
    rule = get_aggregator(job)
    if rule.averages == "factors":
        return FactorAggregation(rule, job.protect.privacy, len(job.sites))
    return ProductAggregation(rule, getattr(torch, job.send_dtype))


def factors_from_arrays(tensors: Sequence[Any], layers: Iterable[str]) -> dict[str, LowRank]:
    """The factors of `layers`, from arrays sorted by PEFT's tensor names."""
    names = sorted(f"{PREFIX}{layer}.lora_{side}.weight" for layer in layers for side in "AB")
    by_name = {name: torch.as_tensor(array).float() for name, array in zip(names, tensors, strict=True)}
    return parse_factors(by_name, "the secure sum of the updates")


def _load_scaled(content: bytes, upload: SiteUpload) -> dict[str, LowRank]:
    return scale_factors(parse_factors(load(content), f"site `{upload.site}`"), upload.config) if content else {}


def _subtract(minuend: LowRank | None, subtrahend: LowRank | None) -> LowRank:
    """The difference of two products, of which one may be missing."""
    if subtrahend is None:
        assert minuend is not None
        return minuend
    if minuend is None:
        return stack_low_rank([subtrahend], [-1.0])
    return stack_low_rank([minuend, subtrahend], [1.0, -1.0])


def _hash_tensor(tensor: torch.Tensor) -> bytes:
    return sha256(tensor.contiguous().view(torch.uint8).numpy().tobytes()).digest()


def _scale(layers: LoraDeltas, factor: float) -> LoraDeltas:
    return layers if factor == 1.0 else {name: stack_low_rank([product], [factor]) for name, product in layers.items()}
