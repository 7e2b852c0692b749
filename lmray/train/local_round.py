"""A part of a run between two moments at which others are heard who train the same model: sites of a federation."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from lmray.models.lora_delta import Changes
from lmray.storage.files import move_folder, temporary_beside
from lmray.train.peak_memory import check_memory
from lmray.train.trainer import Loop

STATE = "state"
"""Beside the adapter that a part leaves: what its optimizer knows."""


@dataclass(frozen=True)
class Part:
    """What the run is told before its first step, and where it leaves what it learned."""

    begins: int
    """The optimizer step that it goes on after."""
    ends: int
    """The one that it is left after."""
    left: Path
    """The folder of the adapter as it is then."""
    beneath: Changes = field(default_factory=dict)
    """What is added to the weights of the base for the length of the part."""
    adapter: Path | None = None
    """The folder of an adapter of the same shape whose weights it goes on with, in the place of its own."""
    before: Path | None = None
    """What a part of another run left, whose optimizer it goes on with."""
    max_memory_bytes: int | None = None
    """A step that holds more, at any layer, has run out of memory."""

    def begin(self, loop: Loop) -> None:
        """Where the part was begun before, and a checkpoint of it is there, it goes on with that."""
        if self.max_memory_bytes is not None:
            _hold(loop, self.max_memory_bytes)
        if loop.progress.step != self.begins:
            return
        if self.before is not None and (self.before / STATE).is_dir():
            loop.policy.placed.load(self.before / STATE)
        if self.adapter is not None:
            loop.job.adapter.load(loop.policy.model, self.adapter)

    def end(self, loop: Loop) -> None:
        """Leaves the adapter, unless the run was stopped before."""
        if loop.reported < self.ends or self.left.is_dir():
            return
        scratch = temporary_beside(self.left)
        loop.job.adapter.save(loop.policy.model, scratch)
        (scratch / STATE).mkdir()
        loop.policy.placed.save(scratch / STATE)
        move_folder(scratch, self.left)


def _hold(loop: Loop, max_bytes: int) -> None:
    before, device = loop.policy.passes, loop.ctx.device

    def passes() -> None:
        check_memory(max_bytes, device)
        if before is not None:
            before()

    loop.policy.passes = passes
