"""What passes between the coordinator and a site: numbers, and adapters in safetensors. Nothing else leaves a site."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

PLANNED = frozenset(
    {"model.dtype", "model.quantization", "adapter.r", "adapter.rank_pattern", "adapter.target_modules"}
    | {"train.per_device_train_batch_size", "train.gradient_accumulation_steps", "train.gradient_checkpointing"}
    | {"train.max_steps", "train.learning_rate", "train.warmup_ratio", "train.seed"}
)
"""The keys of a job that a plan sets. A site of another organisation takes no others."""


@dataclass(frozen=True)
class Ask:
    """What a site is to do in a round."""

    round: int
    since: int
    """The round in which its training run began. With another one it begins a new run, on top of `together`."""
    begins: int
    ends: int
    """Optimizer steps of that run, after which the round begins and ends for it."""
    changes: Mapping[str, Any]
    """Dotted keys of the job as its plan has them."""
    together: bytes = b""
    """What all sites have come to; nothing at first. How it is read is the aggregator's."""
    own: str = ""
    """Where the site left the adapter that it goes on with. Empty: it starts a new one."""


@dataclass(frozen=True)
class Answer:
    """What a site learned."""

    adapter: bytes = b""
    """By PEFT's names. Empty where it is to be seen in a sum alone."""
    base: str = ""
    """Digest of the model that it trained on, with its tokenizer. Empty: it does not have what it was to go on
    with."""
    numbers: Mapping[str, float] = field(default_factory=dict)
    """`rows` it trains on, `steps` taken and `samples` seen in them, `train.loss` and `eval.loss` (its own held-out
    rows, if it has any), `seconds`, those in steps (`step_seconds`), `cpu_seconds`, `peak_bytes`."""


@dataclass(frozen=True)
class Added:
    """The mean of what sites learned, each by the rows it has learned from, of which nobody has seen any."""

    sites: Collection[str]
    """Whose are in it."""
    tensors: Sequence[Any]
    """The factors as arrays, in the order of PEFT's names."""


@dataclass(frozen=True)
class Look:
    """A site is to measure an adapter on held-out rows."""

    adapter: bytes
    """By PEFT's names. Empty: the model without one."""
    config: Mapping[str, Any]
    """PEFT's."""
    is_last: bool = False
    """Whether to measure all that the job's tasks ask for, of the untouched model as well."""
    weights: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    """How sites hold those of the base, as dotted keys of the job, by their names, where it is not as the job says."""
