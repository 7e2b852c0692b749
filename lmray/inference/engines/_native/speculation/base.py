"""Speculative decoding: a cheap proposer drafts the next tokens and the target model verifies them in one step
(Leviathan et al., arXiv 2211.17192). The sampled tokens are the same as without it."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence as Sequence_
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Protocol

from pydantic import Field

from lmray.config import ComponentConfig

if TYPE_CHECKING:
    from lmray.inference.engines._native.scheduler import SchedulerConfig, Sequence
    from lmray.models.types import HFModel


class Proposer(Protocol):
    """Proposes draft tokens for the sequences of one engine."""

    def propose(self, requests: Sequence_[tuple[Sequence, int]]) -> list[list[int]]:
        """For each `(sequence, count)`, up to `count` draft tokens; their KV cache slots are already allocated."""
        ...

    def reset_blocks(self, blocks: Sequence_[int]) -> None:
        """Discard any state of `blocks`, which were just reallocated."""
        ...


class SpeculationConfig(ComponentConfig):
    """Base class of the speculative decoding methods."""

    num_tokens: Annotated[int, Field(ge=1, le=16)] = 4
    """Maximum draft tokens per sequence and step, 1 to 16. Fewer, or none, are proposed when that is faster."""

    @property
    def source(self) -> str | None:
        """The draft model, in the format of `model.source`; None if the method needs none."""
        return None

    def with_source(self, folder: Path) -> SpeculationConfig:
        """A copy whose draft model is the local `folder`, as `check` and `start` require."""
        return self

    def check(self, model: HFModel) -> None:
        """Raise ConfigError if this method cannot draft for the target `model`, which needs no weights."""

    @abstractmethod
    def start(self, model: HFModel, limits: SchedulerConfig) -> Proposer:
        """Create a proposer for the target `model`. Raises the errors of `check`."""
        raise NotImplementedError
