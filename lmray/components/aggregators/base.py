"""Base class of aggregators, which combine the LoRA adapters that several sites trained on the same base model.

An adapter is a scaled low-rank product B A for each layer that it adapts. Sites may differ in layers and ranks; each
layer is a weighted average over the sites that trained it.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

from lmray.config import ComponentConfig
from lmray.errors import ConfigError

if TYPE_CHECKING:
    from lmray.models.ops.low_rank_mean import LowRank


@dataclass(frozen=True)
class SiteUpdate:
    """The LoRA weights that one site sends in a round of federated training."""

    site: str
    weight: float
    """The site's weight in the average, relative to the weights of the other sites."""
    layers: Mapping[str, LowRank]
    """The LoRA factors of each layer that the site trained, by the layer's name."""


class Aggregator(ComponentConfig):
    """Base class of aggregators, which combine the sites' LoRA adapters. A subclass implements `aggregate_layer`."""

    averages: ClassVar[Literal["products", "factors"]] = "factors"
    """What the aggregator averages.

    - `products`: the product B A. Sites may have any rank and scale, and each site keeps training its own adapter.
    - `factors`: A and B separately. All sites continue from the same adapter.
    """
    shares_a: ClassVar[bool] = False
    """Whether all sites must share a frozen A and train only B."""
    is_weighted: ClassVar[bool] = True
    """Whether the aggregator uses `SiteUpdate.weight`."""
    supports_secure_aggregation: ClassVar[bool] = False
    """Whether the aggregator needs only the sum of the sites' factors, and never the factors of a single site."""

    def aggregate(self, updates: Sequence[SiteUpdate], onto: Mapping[str, LowRank] | None = None) -> dict[str, LowRank]:
        """Combines the sites' updates, layer by layer.

        Args:
            updates: The updates of one or more sites.
            onto: The global adapter so far, for an aggregator that averages products. The updates are then deltas, and
                their average is added to this adapter.

        Returns:
            The factors of each layer, by name. A layer of `onto` that no site trained is returned unchanged.

        Raises:
            ConfigError: The aggregator cannot combine these updates.
        """
        onto = onto or {}
        names = dict.fromkeys(name for update in updates for name in update.layers)
        by_layer = {name: [update for update in updates if name in update.layers] for name in names}
        layers = {name: self._aggregate_named_layer(name, trained, onto) for name, trained in by_layer.items()}
        return {**onto, **layers}

    def _aggregate_named_layer(self, name: str, updates: Sequence[SiteUpdate], onto: Mapping[str, LowRank]) -> LowRank:
        total = sum(update.weight for update in updates)
        parts = [update.layers[name] for update in updates]
        self.check(name, updates)
        previous = [onto[name]] if name in onto else []
        weights = [update.weight / total for update in updates] + [1.0] * len(previous)
        return self.aggregate_layer([*parts, *previous], weights)

    def check(self, name: str, updates: Sequence[SiteUpdate]) -> None:
        """Raises ConfigError if the aggregator cannot combine the `updates` of the layer `name`."""

    @abstractmethod
    def aggregate_layer(self, parts: Sequence[LowRank], weights: Sequence[float]) -> LowRank:
        """Returns the weighted sum of `parts`, which all belong to the same layer. For an aggregator that averages
        factors, the `weights` sum to 1."""


def check_same_ranks(rule: str, name: str, updates: Sequence[SiteUpdate]) -> None:
    """Raises ConfigError if the sites trained layer `name` with different ranks."""
    first = updates[0]
    other = next((update for update in updates if update.layers[name].rank != first.layers[name].rank), None)
    if other is not None:
        ranks = f"{first.layers[name].rank} at `{first.site}` and {other.layers[name].rank} at `{other.site}`"
        problem = f"`{rule}` averages factors, but the rank of `{name}` is {ranks}"
        raise ConfigError("aggregator.name", problem, hint="`stack` is exact for any ranks")


def check_same_a(rule: str, name: str, updates: Sequence[SiteUpdate]) -> None:
    """Raises ConfigError if the sites do not share the factor A of layer `name`."""
    check_same_ranks(rule, name, updates)
    first = updates[0]
    other = next((update for update in updates if not update.layers[name].a_rI.equal(first.layers[name].a_rI)), None)
    if other is not None:
        sites = f"`{first.site}` and `{other.site}`"
        problem = f"`{rule}` needs the same factor A at all sites, but that of `{name}` differs between {sites}"
        raise ConfigError("aggregator.name", problem, hint="train only B, or use `stack`")
