"""One round of federated learning at a site: the steps of a training run between two aggregations."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from lmray.models.lora_delta import LoraDeltas
from lmray.store.storage.files import make_temporary_path, move_folder
from lmray.train.guards.peak_memory import check_memory
from lmray.train.trainer import Trainer

OPTIMIZER_STATE = "state"  # a subfolder of a round's output


@dataclass(frozen=True)
class LocalRound:
    """The inputs of a round, and the folder for its output."""

    start_step: int
    """The optimizer step after which the round starts."""
    end_step: int
    output: Path
    """The folder into which the trained adapter is saved."""
    base_deltas: LoraDeltas = field(default_factory=dict)
    """Deltas that are added to the base weights during the round."""
    adapter: Path | None = None
    """Folder of an adapter of the same shape, whose weights replace the site's own."""
    previous_output: Path | None = None
    """Output folder of a round of another run, whose optimizer state is loaded."""
    max_memory_bytes: int | None = None
    """Memory limit, checked at every layer; exceeding it counts as an OOM."""
    policy_seed: int | None = None
    """The seed of a new adapter, in place of `train.seed`. Sites differ in that, and must start from one adapter."""

    def begin(self, trainer: Trainer) -> None:
        """Loads the round's inputs, unless the trainer has resumed from a checkpoint within the round."""
        if self.max_memory_bytes is not None:
            _limit_memory(trainer, self.max_memory_bytes)
        if trainer.state.step != self.start_step:
            return
        if self.previous_output is not None and (self.previous_output / OPTIMIZER_STATE).is_dir():
            trainer.policy.parallel.load(self.previous_output / OPTIMIZER_STATE)
        if self.adapter is not None:
            trainer.job.adapter.load(trainer.policy.model, self.adapter)

    def end(self, trainer: Trainer) -> None:
        """Saves the adapter and the optimizer state, unless the run stopped before the round's end."""
        if trainer.last_logged_step < self.end_step or self.output.is_dir():
            return
        scratch = make_temporary_path(self.output)
        trainer.job.adapter.save(trainer.policy.model, scratch)
        (scratch / OPTIMIZER_STATE).mkdir()
        trainer.policy.parallel.save(scratch / OPTIMIZER_STATE)
        move_folder(scratch, self.output)


def _limit_memory(trainer: Trainer, max_bytes: int) -> None:
    previous_check = trainer.policy.abort_check
    device = trainer.ctx.device

    def check() -> None:
        check_memory(max_bytes, device)
        if previous_check is not None:
            previous_check()

    trainer.policy.abort_check = check
