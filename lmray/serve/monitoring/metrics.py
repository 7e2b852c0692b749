"""The gateway's Prometheus metrics. Labels hold names of models and keys, never a key or request text.

Label cardinality is bounded: the `MAX_MODELS` most used models and the `MAX_PAIRS` most used model and key pairs have
their own labels, and the rest count under `OTHER`. A sum over keys is thus correct for every named model. A name that
leaves the top loses its series, and `OTHER` does not inherit them, so counters only grow and total rates stay right.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Generic, TypeVar

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, disable_created_metrics, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from lmray.errors import LmrayError
from lmray.store.metrics.names import SERVE_METRICS

T = TypeVar("T", Counter, Gauge, Histogram)
TTFT_BUCKETS_S = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0)
INTER_TOKEN_BUCKETS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5)
DURATION_BUCKETS_S = (*TTFT_BUCKETS_S, 120.0, 300.0, 600.0)
MAX_MODELS = 50
MAX_PAIRS = 200
OTHER = "(other)"
"""No model and no key can have this name."""
RefreshHook = Callable[[], Awaitable[None]]
Name = TypeVar("Name")
DECAY_EVERY = 10_000
"""Uses after which all counts are halved, so that old uses fade and unused names are dropped."""
LEAD_FACTOR = 2
"""Factor by which a name must outnumber another to replace it, so that similar counts do not flap."""


class MostUsed(Generic[Name]):
    """The top `limit` names. `on_drop` is called with each name that is replaced."""

    def __init__(self, limit: int, on_drop: Callable[[Name], None]):
        self._limit = limit
        self._on_drop = on_drop
        self._uses: dict[Name, int] = {}
        self._top: dict[Name, None] = {}  # insertion order makes ties deterministic
        self._num_uses = 0

    def __contains__(self, name: Name) -> bool:
        return name in self._top

    def use(self, name: Name) -> bool:
        """Counts a use of `name`, and returns whether it is in the top now."""
        self._num_uses += 1
        if self._num_uses % DECAY_EVERY == 0:
            self._uses = {other: count // 2 for other, count in self._uses.items() if count > 1 or other in self._top}
        self._uses[name] = self._uses.get(name, 0) + 1
        if name in self._top:
            return True
        if len(self._top) >= self._limit:
            least = min(self._top, key=self._uses.__getitem__)
            if self._uses[name] <= LEAD_FACTOR * self._uses[least]:
                return False
            del self._top[least]
            self._on_drop(least)
        self._top[name] = None
        return True


class _ByGateway(Collector):
    """Several gateways' metrics, with the label `gateway`. A sum would fall when one stops, which reads as a reset."""

    def __init__(self, families: Mapping[str, list[Metric]]):
        self._families = families

    def collect(self) -> Iterator[Metric]:
        merged: dict[str, Metric] = {}
        for gateway, families in sorted(self._families.items()):
            for family in families:
                target = merged.setdefault(family.name, Metric(family.name, family.documentation, family.type))
                target.samples += [one._replace(labels={**one.labels, "gateway": gateway}) for one in family.samples]
        return iter(merged.values())


class GatewayMetrics:
    """The metrics of one gateway."""

    def __init__(self) -> None:
        disable_created_metrics()  # they would double the number of series
        self._registry = CollectorRegistry()
        """Request metrics, which each gateway counts by itself."""
        self._shared_registry = CollectorRegistry()
        """Metrics that are the same on all gateways."""
        self.read_gateways: Callable[[], Awaitable[Mapping[str, list[Metric]]]] | None = None
        """Gives `collect_requests` of every gateway, by its id. None: this is the only gateway."""
        model_labels = ("model",)
        key_labels = ("model", "key")
        self.requests = self._make(Counter, "lmray_serve_requests_total", ("path", *key_labels, "status"))
        self.shed = self._make(Counter, "lmray_serve_shed_requests_total", ())
        self.running = self._make(Gauge, "lmray_serve_running_requests", model_labels)
        self.prompt_tokens = self._make(Counter, "lmray_serve_prompt_tokens_total", key_labels)
        self.completion_tokens = self._make(Counter, "lmray_serve_generated_tokens_total", key_labels)
        self.filtered = self._make(Counter, "lmray_serve_filtered_total", ("filter", "on", "kind", "action"))
        self.duration_s = self._make(
            Histogram, "lmray_serve_request_duration_seconds", ("path", "model"), buckets=DURATION_BUCKETS_S
        )
        self.first_token_s = self._make_histogram("lmray_serve_time_to_first_token_seconds", TTFT_BUCKETS_S)
        self.queue_s = self._make_histogram("lmray_serve_queue_time_seconds", (0.001, *TTFT_BUCKETS_S))
        self.inter_token_s = self._make_histogram("lmray_serve_inter_token_latency_seconds", INTER_TOKEN_BUCKETS_S)
        by_key = (self.requests, self.prompt_tokens, self.completion_tokens)
        by_model = (*by_key, self.running, self.duration_s, self.first_token_s, self.queue_s, self.inter_token_s)
        self._models = MostUsed[str](MAX_MODELS, lambda model: self._drop(by_model, model=model))
        self._pairs = MostUsed[tuple[str, str]](MAX_PAIRS, lambda pair: self._drop(by_key, model=pair[0], key=pair[1]))
        self._series: dict[tuple[Any, tuple[str, ...]], Any] = {}
        self._refreshes: list[RefreshHook] = []

    def use(self, model: str, key: str) -> None:
        """Counts a use of `model` with `key`; either may be empty."""
        if model:
            self._models.use(model)
        if key:
            self._pairs.use((self._model_label(model), key))

    def labels(self, model: str, key: str) -> tuple[str, str]:
        """The current labels. Call it for each count: stale labels would recreate a dropped series for good."""
        model = self._model_label(model)
        return model, key if not key or (model, key) in self._pairs else OTHER

    def find_series(self, metric: T, *labels: str) -> T:
        """`metric.labels(...)`, without validating the labels and taking a lock for every request."""
        key = (metric, labels)
        if key not in self._series:
            self._series[key] = metric.labels(*labels)
        return self._series[key]

    def _drop(self, metrics: Sequence[Counter | Gauge | Histogram], **labels: str) -> None:
        self._series.clear()  # a name that returns must get a new series, not the one that is no longer reported
        for metric in metrics:
            metric.remove_by_labels(labels)

    def _model_label(self, model: str) -> str:
        return model if not model or model in self._models else OTHER

    def add(self, collector: Collector, refresh: RefreshHook | None = None, *, per_gateway: bool = False) -> None:
        """Registers `collector`. `refresh` runs before each scrape and must be fast."""
        (self._registry if per_gateway else self._shared_registry).register(collector)
        if refresh is not None:
            self._refreshes.append(refresh)

    async def render(self) -> bytes:
        """Renders the Prometheus text format, on a thread because thousands of series take a while."""
        refreshes = asyncio.gather(*(refresh() for refresh in self._refreshes))
        requests, _ = await asyncio.gather(self._read_requests(), refreshes)
        return await asyncio.to_thread(lambda: generate_latest(requests) + generate_latest(self._shared_registry))

    def collect_requests(self) -> list[Metric]:
        """The request metrics of this gateway."""
        return list(self._registry.collect())

    async def _read_requests(self) -> Collector:
        """A scrape reaches any one gateway, which therefore reports for all."""
        if self.read_gateways is None:
            return self._registry
        with suppress(LmrayError):  # a gap in the series is better than this gateway's counts posing as the sum
            return _ByGateway(await self.read_gateways())
        return _ByGateway({})

    def _make(self, metric_class: type[T], name: str, labels: Sequence[str], **options: Any) -> T:
        help_text = SERVE_METRICS[name].help
        return metric_class(name.removesuffix("_total"), help_text, labels, registry=self._registry, **options)

    def _make_histogram(self, name: str, buckets: Sequence[float]) -> Histogram:
        return self._make(Histogram, name, ("model",), buckets=buckets)


def build_family(name: str, labels: Sequence[str], values: Iterable[tuple[Sequence[str], float]]) -> Metric:
    """A collector's metric family, from pairs of label values and a value."""
    family_class = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
    family = family_class(name, SERVE_METRICS[name].help, labels=labels)
    for label_values, value in values:
        family.add_metric(label_values, value)
    return family
