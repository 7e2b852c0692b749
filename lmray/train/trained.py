"""The model of a run after training: what rank 0 saves and evaluates of it. Rank 0 holds at most one full model at a
time; see `sharded_evaluation` for what needs none."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from peft import PeftModel

from lmray.job import TrainJob
from lmray.logs import get_logger
from lmray.methods.base import ModelFinalizer
from lmray.metrics.progress_state import ProgressCallback, ignore_progress
from lmray.models.kernels.attention import set_packed_attention
from lmray.models.loading.load import load_empty_model, load_model
from lmray.models.loading.merge_to_disk import write_merged
from lmray.models.loading.weight_files import save_model
from lmray.models.merge_in_memory import measure_rounding, merge_and_round
from lmray.models.merge_rounding import MergeRounding
from lmray.models.precision import cast_weights, get_stored_dtype
from lmray.models.quiet import quiet
from lmray.storage.files import MANIFEST, replace_folder
from lmray.train import shared
from lmray.train.model import attach_adapter, configure_model, free_memory, load_base_model, make_load_options
from lmray.train.planning.evaluation import merges_on_disk
from lmray.train.planning.plan import TrainPlan
from lmray.train.planning.prepare import PreparedTraining

SIZE_FACTS = ("disk_bytes", "host_bytes")
"""Facts in the plan's `model` that depend on the placement, and so belong in no result."""
logger = get_logger(__name__)


@dataclass
class TrainedModel:
    """The outcome of training, which rank 0 saves and evaluates."""

    job: TrainJob
    plan: TrainPlan
    prepared: PreparedTraining
    device: str
    weights: torch.nn.Module | Path
    """The model or, if it was sharded or freed, the folder that the adapter saved it to."""
    finalizer: ModelFinalizer | None = None
    """The method's conversion of the trained model into the saved one, if it has one."""
    is_finalized: bool = False
    """Whether `finalizer` has been applied to `weights`."""
    load_quantized: Callable[[], torch.nn.Module] | None = None
    """Loads the result, once that is a quantized model."""
    _num_finalized: int | None = None
    """The number of parameters after the conversion."""
    _keeps_float32: bool = False
    """Whether it is saved in float32, because the dtype of the base model's files would lose the adapter's update."""

    def load(self) -> torch.nn.Module:
        """The model to evaluate, in the form in which it is saved."""
        if self.load_quantized is not None:
            return self.load_quantized()
        if self.finalizer is None:
            return self._load_trained()
        return self._finalize().to(self.device)

    def _finalize(self) -> Any:
        """The converted model. The finalizer consumes the trained one, so it is applied only once."""
        assert self.finalizer is not None
        if not self.is_finalized:
            shared.release_model()  # the conversion may change base weights that a sweep's next trial would reuse
            is_base_quantized = self.job.merges_adapter and self.job.model.quantization
            model = self._load_on_original_weights() if is_base_quantized else self._load_trained()
            if self.job.merges_adapter and self._save_dtype != torch.float32:
                self._widen_or_warn(measure_rounding(model, self._save_dtype))

            model = self.finalizer.finalize(model, self._save_dtype)
            set_packed_attention(model, self.plan.packed_attention)
            self.weights = model
            self.is_finalized = True
            self._num_finalized = model.num_parameters()
            free_memory()
        return self.weights

    def release(self, saved: Path) -> None:
        """Frees the model, which has been `saved` and is not loaded again."""
        self.weights = saved
        if self.job.evaluate.engine is not None or self.job.quantize:  # both need the shared model's memory
            shared.release_model()
        free_memory()

    @property
    def _save_dtype(self) -> torch.dtype:
        return torch.float32 if self._keeps_float32 else choose_save_dtype(self.job, self.plan, self.prepared)

    def _widen_or_warn(self, rounding: MergeRounding) -> None:
        """Answers a lossy merge. A model gets no wider than it was in training, since it might then not fit where it is
        used, and a pruned model no wider than its base."""
        where = f"run `{self.job.name}`"
        hint = "train for more steps, or with a higher `train.learning_rate`"
        if self.job.method.prunes:
            rounding.warn_if_lossy(where, hint=hint)
        elif self.plan.dtype != "float32":
            rounding.warn_if_lossy(where, hint=f"{hint}; a run with `model.dtype=float32` keeps all of it")
        elif rounding.is_lossy:
            message = (
                "%s: the model is saved in float32, since %s would keep only about %.0f%% of the adapter's change to "
                "the weights; load it in float32 too"
            )
            logger.info(message, where, rounding.dtype, 100 * rounding.kept)
            self._keeps_float32 = True

    @contextmanager
    def _open_adapter_folder(self) -> Iterator[Path]:
        """A folder with the trained adapter, which is saved for the block if it is in memory."""
        if isinstance(self.weights, Path):
            yield self.weights
            return
        with tempfile.TemporaryDirectory() as scratch:
            self.job.adapter.save(self.weights, Path(scratch))
            yield Path(scratch)

    def _load_on_original_weights(self) -> torch.nn.Module:
        """The trained adapter on the unquantized base model, on the CPU. Quantized weights cannot hold a merge."""
        base = load_model(self.prepared.model.folder, self.plan.dtype, **make_load_options(self.job, self.plan))
        with self._open_adapter_folder() as adapter:
            return PeftModel.from_pretrained(self.job.method.with_head(base), str(adapter), torch_device="cpu")

    def _load_trained(self) -> torch.nn.Module:
        """The model as it was trained: the one in memory, or else loaded from its folder."""
        if isinstance(self.weights, torch.nn.Module):
            return self.weights

        if self.job.adapter.artifact_kind == "model" or self.is_finalized:
            # The folder holds a full model, whose config already has the RoPE scaling.
            options = make_load_options(self.job, self.plan) | {"rope_scaling": None, "device": self.device}
            model = load_model(self.weights, self.plan.dtype, **options)
            configure_model(self.job, self.plan, model)
            return model

        model = load_base_model(self.job, self.plan, self.prepared, self.device)
        model = attach_adapter(self.job, self.plan, model)
        self.job.adapter.load(model, self.weights)
        return model.to(self.device)

    @property
    def num_parameters(self) -> int:
        """Parameters of the model, including the adapter's."""
        return self._num_finalized or self.plan.model["parameters"]

    def save(self, folder: Path, progress: ProgressCallback = ignore_progress) -> None:
        """Writes the adapter or the full model into `folder`, converted if the method has a finalizer."""
        if not self.plan.steps:
            self._link_untrained(folder)
        elif merges_on_disk(self.job, self.plan.loading):
            self._merge_on_disk(folder, progress)
        elif self.finalizer is not None:
            model = self._finalize()
            compute_dtype = model.dtype
            with quiet():
                save_model(cast_weights(model, self._save_dtype), folder)
            cast_weights(model, compute_dtype)  # back, because this model is evaluated next
            parent = {name: value for name, value in self.plan.model.items() if name not in SIZE_FACTS}
            self.finalizer.write_metadata(folder, model, parent)
        elif isinstance(self.weights, torch.nn.Module):
            self.job.adapter.save(self.weights, folder)
        else:  # the weights are in a folder already
            replace_folder(self.weights, folder, link=True)

    def _link_untrained(self, folder: Path) -> None:
        """Makes the pruned model the result as it is, with its tokenizer and its record of the pruning."""
        replace_folder(self.prepared.model.folder, folder, link=True)
        (folder / MANIFEST).unlink(missing_ok=True)
        self.weights = folder
        self._num_finalized = load_empty_model(folder).num_parameters()

    def _merge_on_disk(self, folder: Path, progress: ProgressCallback) -> None:
        """Merges the adapter into the base model's files a weight at a time, without loading the model. Those are the
        original weights, also if they were quantized for training."""
        spec = self.job.model
        trust_remote_code = spec.trust_remote_code
        is_classifier = self.job.method.saves_classifier
        shared.release_model()  # a sweep's next trial must not reuse a base model whose head was replaced
        with self._open_adapter_folder() as adapter:
            merge = partial(
                write_merged,
                self.prepared.model.folder,
                adapter,
                folder,
                rope_scaling=spec.rope_scaling,
                trust_remote_code=trust_remote_code,
                as_classifier=is_classifier,
                progress=progress,
            )
            is_stored_dtype = self._save_dtype == self.prepared.load_config(self.job).dtype
            rounding = merge(dtype="auto" if is_stored_dtype else str(self._save_dtype).removeprefix("torch."))
            self._widen_or_warn(rounding)
            if rounding.is_lossy and self._keeps_float32:
                shutil.rmtree(folder)
                merge(dtype="float32")

        pooling = "rerank" if is_classifier else None  # a reranker is a sequence classifier too
        saved = load_empty_model(folder, trust_remote_code=trust_remote_code, pooling=pooling)
        self._num_finalized = saved.num_parameters()
        self.weights = folder
        self.finalizer = None
        self.is_finalized = True


class RecoveryFinalizer:
    """The `ModelFinalizer` of a model that was pruned before it was trained: merges its adapter, if it has one."""

    def finalize(self, adapted: Any, dtype: torch.dtype) -> Any:
        compute_dtype = adapted.dtype
        if isinstance(adapted, PeftModel):
            merged = merge_and_round(adapted, dtype)
        else:
            merged = cast_weights(adapted, dtype)
        return cast_weights(merged.cpu(), compute_dtype)

    def write_metadata(self, folder: Path, model: Any, parent: Mapping[str, Any]) -> None:
        """Writes nothing: the pruning is recorded with the pruned model, which is this one's base model."""


def choose_save_dtype(job: TrainJob, plan: TrainPlan, prepared: PreparedTraining) -> torch.dtype:
    """The dtype in which a converted model is saved: the training dtype, or that of the base model's files if it is
    narrower. In a wider dtype than its base, a pruned model might be no smaller."""
    config = prepared.load_config(job)
    trained = getattr(torch, plan.dtype)
    stored = get_stored_dtype(config)
    return stored if stored.itemsize < trained.itemsize else trained


def must_reload_base(job: TrainJob) -> bool:
    """Whether the base model must be reloaded for evaluation, because disabling the adapter does not restore it. It
    then replaces the trained model in memory."""
    is_base_lost = (
        job.method.prunes or job.method.pooling is not None or job.adapter.changes_base or job.quantize is not None
    )
    return is_base_lost and job.evaluate.base and bool(job.evaluate.tasks)
