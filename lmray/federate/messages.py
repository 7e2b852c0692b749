"""Messages between the coordinator and a site: metrics, and adapters in safetensors format. Nothing else leaves a site.

Field names are part of the wire format.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from lmray.store.artifacts.evaluations import make_digest

PLANNED_KEYS = frozenset(
    {"model.dtype", "model.quantization", "adapter.r", "adapter.rank_pattern", "adapter.target_modules"}
    | {"train.per_device_train_batch_size", "train.gradient_accumulation_steps", "train.gradient_checkpointing"}
    | {"train.max_steps", "train.learning_rate", "train.warmup_ratio", "train.warmup_steps", "train.seed"}
)
"""The job keys that a plan may set. A site of another organization rejects all others."""
TRAIN_METRICS = frozenset(
    {"rows", "steps", "samples", "train.loss", "eval.loss", "seconds", "step_seconds", "cpu_seconds", "peak_bytes"}
)
"""The names in `TrainResult.numbers`. A site of another organization sends no others."""
MAX_SECURE_WEIGHT = 2**16
"""Under secure aggregation, a site's weight is an integer from 1 to this."""


@dataclass(frozen=True)
class TrainRequest:
    """The coordinator's request that a site train one round."""

    round: int
    since: int
    """The round in which the site's training run started. A new value starts a new run from the global adapter."""
    begins: int
    ends: int
    """The round covers that run's optimizer steps from `begins` to `ends`."""
    changes: Mapping[str, Any]
    """Job overrides from the site's plan, by dotted key."""
    together: bytes = b""
    """The global adapter, in the format of the aggregation mode. Empty in the first round."""
    own: str = ""
    """Path of the site's own adapter to continue from. Empty: start a new one."""


@dataclass(frozen=True)
class TrainResult:
    """A site's reply to a `TrainRequest`."""

    adapter: bytes = b""
    """The trained adapter, with PEFT's tensor names. Empty under secure aggregation."""
    base: str = ""
    """Digest of the base model and tokenizer. Empty: the site has lost the adapter it should continue from."""
    numbers: Mapping[str, float] = field(default_factory=dict)
    """Metrics: `rows` (dataset size), `steps`, `samples` (examples seen in those steps), `train.loss`, `eval.loss` (if
    the site has held-out data), `seconds`, `step_seconds` (the part spent in steps), `cpu_seconds`, `peak_bytes`."""


@dataclass(frozen=True)
class SecureMean:
    """Result of secure aggregation: the weighted mean of the sites' updates."""

    sites: Collection[str]
    """The sites whose updates it includes."""
    tensors: Sequence[Any]
    """The factors as arrays, sorted by PEFT's tensor names."""


@dataclass(frozen=True)
class EvalRequest:
    """The coordinator's request that a site evaluate an adapter on held-out data."""

    adapter: bytes
    """The adapter, with PEFT's tensor names. Empty: evaluate the base model."""
    config: Mapping[str, Any]
    """The adapter's PEFT config."""
    is_last: bool = False
    """Whether this is the final evaluation, which runs all of the job's tasks, also on the base model."""
    weights: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    """Job overrides of the base model's dtype or quantization, by site."""


class SiteMetrics(dict[str, float]):
    """A site's held-out metrics, with the digest of each score. Another organization's site sends only the numbers:
    a digest would confirm a guess of its rows."""

    digests: Mapping[str, str] = {}


def join_digests(by_site: Mapping[str, Mapping[str, float]], metric: str) -> str | None:
    """The digest of the sites' mean of `metric`; None unless every site has given one."""
    digests = []
    for metrics in by_site.values():
        if not isinstance(metrics, SiteMetrics) or metric not in metrics.digests:
            return None
        digests.append(metrics.digests[metric])
    return digests[0] if len(digests) == 1 else make_digest(sorted(digests))
