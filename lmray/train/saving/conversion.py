"""Converts what a run has trained into a full model, from folder to folder: merges its adapter, and slices its weights.

Runs on rank 0, which holds one layer at a time. Unfinished and intermediate models lie in hidden folders beside the
result, and the next attempt removes those of a killed run.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

import torch

from lmray.common.logs import get_logger
from lmray.components.methods._masking import PruningFinalizer
from lmray.components.pruning.layerwise import write_pruned_model
from lmray.errors import ArtifactError
from lmray.job import TrainJob
from lmray.models.loading.lazy_model import load_lazy_model
from lmray.models.loading.merge_to_disk import write_merged
from lmray.models.loading.weight_files import ModelWriter
from lmray.models.merge_rounding import MergeRounding, RoundingMeter, needs_float32, require_float32, sample_values
from lmray.models.precision import get_stored_dtype
from lmray.store.metrics.progress_state import ProgressCallback
from lmray.store.storage.files import make_temporary_path
from lmray.train.planning.facts import dump_facts
from lmray.train.planning.plan import TrainPlan
from lmray.train.planning.prepare import PreparedTraining

logger = get_logger(__name__)


@dataclass
class Converter:
    """The conversions of a run. Each writes into an empty folder `target`, and ends if `progress` raises."""

    job: TrainJob
    plan: TrainPlan
    prepared: PreparedTraining
    progress: ProgressCallback
    warnings: list[str] = field(default_factory=list)
    """What the conversions have warned of, for the run's result."""

    @property
    def dtype(self) -> torch.dtype:
        return choose_save_dtype(self.job, self.plan, self.prepared)

    def merge(self, adapter: Path, target: Path) -> None:
        """Merges `adapter` into the base model's files, which have the original weights even if training quantized
        them. If rounding loses the update, the model is widened, or else the run warns."""
        rounding = self._write_merged(adapter, target)
        if self.check_rounding(rounding):
            shutil.rmtree(target)
            self._write_merged(adapter, target, is_widened=True)

    def check_rounding(self, rounding: MergeRounding) -> bool:
        """Returns whether the model is to be saved in float32. It keeps the 16 bits that its job names, and the loss is
        then warned of."""
        if not rounding.is_lossy:
            return False

        where = f"run `{self.job.name}`"
        remedy = "train for more steps, or with a higher `train.learning_rate`"
        if _names_16_bits(self.job):
            hint = f"{remedy}; a run with `model.dtype=float32` keeps all of it"
            self.warnings += rounding.warn_if_lossy(where, hint=hint)
            return False

        found = f"the model is saved in float32, at twice the size, since {rounding}; load it in float32 too"
        hint = f"for 16 bits, {remedy}; `model.dtype=bfloat16` accepts the loss"
        logger.info("note: %s: %s; hint: %s", where, found, hint)
        return True

    def _write_merged(self, adapter: Path, target: Path, *, is_widened: bool = False) -> MergeRounding:
        dtype = self.dtype
        job = self.job
        is_stored_dtype = dtype == self.prepared.load_config(job).dtype
        try:
            return write_merged(
                self.prepared.model.folder,
                adapter,
                target,
                dtype="auto" if is_stored_dtype else str(dtype).removeprefix("torch."),
                rope_scaling=job.model.rope_scaling,
                trust_remote_code=job.model.trust_remote_code,
                pooling=job.method.pooling,
                as_classifier=job.method.saves_classifier,
                is_widened=is_widened,
                progress=self.progress,
            )
        except ArtifactError as error:
            if error.where == str(adapter):  # that folder is temporary, and the hint is meant for a stored adapter
                error.where = f"the adapter of run `{job.name}`"
                error.hint = "the run keeps its last checkpoint, and the same command merges without training again"
            raise

    def prune(
        self,
        adapter: Path | None,
        masks: PruningFinalizer,
        target: Path,
        *,
        sequences: Sequence[torch.Tensor] = (),
        device: str = "cpu",
    ) -> None:
        """Writes the units of the base model that `masks` keep, with `adapter` merged in. With calibration `sequences`,
        the layers are reconstructed on `device`."""
        spec = self.job.model
        source = self.prepared.model.folder
        rope_scaling = spec.rope_scaling
        compute_dtype = self.plan.dtype
        save_dtype = self.dtype
        with open_temporary_folder(target.with_name("merged")) as merged:
            if adapter is not None:
                self.merge(adapter, merged)
                source = merged
                rope_scaling = None  # it is in the config now
                if needs_float32(merged):  # the pruned model's config inherits the mark
                    compute_dtype = "float32"
                    save_dtype = torch.float32

            dense = load_lazy_model(
                source, compute_dtype, rope_scaling=rope_scaling, trust_remote_code=self.job.model.trust_remote_code
            )
            pruned = write_pruned_model(
                dense,
                masks.structure,
                masks.units,
                masks.budget,
                target,
                dtype=save_dtype,
                sequences=sequences,
                device=device,
                progress=self.progress,
            )
        masks = replace(masks, num_parameters_before=dense.model.num_parameters())
        masks.write_metadata(target, pruned, dump_facts(self.plan.model))

    def round(self, model: Path, target: Path) -> None:
        """Writes the full `model` in the dtype of the result, or in float32 if that would lose what was trained."""
        trust_remote_code = self.job.model.trust_remote_code
        lazy = load_lazy_model(model, self.plan.dtype, trust_remote_code=trust_remote_code)
        base = load_lazy_model(self.prepared.model.folder, self.plan.dtype, trust_remote_code=trust_remote_code)
        dtype = self.dtype

        meter = RoundingMeter(dtype)
        with lazy.report_reads("comparing weights", self.progress):
            for name, weight in lazy.model.named_parameters():
                meter.add(sample_values(base.read(base.model.get_parameter(name))), lazy.read(weight))
        if self.check_rounding(meter.summarize()):
            dtype = torch.float32
            require_float32(lazy.model.config)

        weights = lazy.model.state_dict()
        with lazy.report_reads("writing weights", self.progress):
            ModelWriter(lazy.model, dtype).write(target, lambda name, _rank: lazy.read(weights[name]))


def choose_save_dtype(job: TrainJob, plan: TrainPlan, prepared: PreparedTraining) -> torch.dtype:
    """The dtype in which a converted model is saved, if that keeps its training: the training dtype, or that of the
    base model's files if it is narrower. In a wider dtype than its base, a pruned model might be no smaller."""
    # The base model of a recovery may hold what a joint mask search has trained, whatever dtype the run computes in.
    if needs_float32(prepared.model.folder) and not _names_16_bits(job):
        return torch.float32

    config = prepared.load_config(job)
    trained = getattr(torch, plan.dtype)
    stored = get_stored_dtype(config)
    return stored if stored.itemsize < trained.itemsize else trained


def _names_16_bits(job: TrainJob) -> bool:
    return job.model.dtype not in ("auto", "float32")


@contextmanager
def open_temporary_folder(beside: Path) -> Iterator[Path]:
    """An empty hidden folder next to `beside`. It is removed after the block, unless the block has moved it."""
    folder = make_temporary_path(beside)
    folder.mkdir()
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)
