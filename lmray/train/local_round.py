"""One round of federated learning at a site: the steps of a training run between two aggregations."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from lmray.models.lora_delta import Changes
from lmray.storage.files import move_folder, temporary_beside
from lmray.train.peak_memory import check_memory
from lmray.train.trainer import Trainer

STATE = "state"
"""Subfolder of a round's output that holds the optimizer state."""


@dataclass(frozen=True)
class Part:
    """The inputs of a round, and the folder for its output."""

    begins: int
    """The optimizer step after which the round starts."""
    ends: int
    """The round's last optimizer step."""
    left: Path
    """The folder into which the trained adapter is saved."""
    beneath: Changes = field(default_factory=dict)
    """Deltas that are added to the base weights during the round."""
    adapter: Path | None = None
    """Folder of an adapter of the same shape, whose weights replace the site's own."""
    before: Path | None = None
    """Output folder of a round of another run, whose optimizer state is loaded."""
    max_memory_bytes: int | None = None
    """Memory limit, checked at every layer; exceeding it counts as an OOM."""

    def begin(self, trainer: Trainer) -> None:
        """Loads the round's inputs, unless the trainer has resumed from a checkpoint within the round."""
        if self.max_memory_bytes is not None:
            _limit_memory(trainer, self.max_memory_bytes)
        if trainer.state.step != self.begins:
            return
        if self.before is not None and (self.before / STATE).is_dir():
            trainer.policy.placed.load(self.before / STATE)
        if self.adapter is not None:
            trainer.job.adapter.load(trainer.policy.model, self.adapter)

    def end(self, trainer: Trainer) -> None:
        """Saves the adapter and the optimizer state, unless the run stopped before the round's end."""
        if trainer.last_logged_step < self.ends or self.left.is_dir():
            return
        scratch = temporary_beside(self.left)
        trainer.job.adapter.save(trainer.policy.model, scratch)
        (scratch / STATE).mkdir()
        trainer.policy.placed.save(scratch / STATE)
        move_folder(scratch, self.left)


def _limit_memory(trainer: Trainer, max_bytes: int) -> None:
    previous_check, device = trainer.policy.passes, trainer.ctx.device

    def check() -> None:
        check_memory(max_bytes, device)
        if previous_check is not None:
            previous_check()

    trainer.policy.passes = check
