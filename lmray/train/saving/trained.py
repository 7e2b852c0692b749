"""The model of a run after training: what rank 0 saves and evaluates of it. Rank 0 holds at most one full model at a
time; see `sharded_evaluation` for what needs none."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import torch
from peft import PeftModel

from lmray.components.methods._masking import PruningFinalizer
from lmray.components.methods.base import ModelFinalizer
from lmray.errors import ArtifactError
from lmray.job import TrainJob
from lmray.models.kernels.attention import SDPA, VARLEN, set_packed_attention
from lmray.models.kernels.packing_support import FLASH
from lmray.models.loading.classifier import to_classifier
from lmray.models.loading.load import load_empty_model, load_model
from lmray.models.loading.weight_files import save_model
from lmray.models.merge_in_memory import MergeMismatchError, TrialMerge
from lmray.models.merge_rounding import needs_float32, require_float32
from lmray.models.precision import cast_weights
from lmray.models.quiet import quiet
from lmray.store.metrics.progress_state import ProgressCallback, ignore_progress
from lmray.store.runs.written import clear_subfolder
from lmray.store.storage.files import MANIFEST, link_or_copy, move_folder
from lmray.train import shared
from lmray.train.model import attach_adapter, configure_model, free_memory, load_base_model, make_load_options
from lmray.train.planning.facts import dump_facts
from lmray.train.planning.plan import TrainPlan
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.saving.conversion import Converter, open_temporary_folder

SIZE_FACTS = ("disk_bytes", "host_bytes", "ending")
"""Facts in the plan's `model` that depend on the placement, and so belong in no result."""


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
    """A plug-in's conversion of the trained model into the saved one, or the masks of a pruning method."""
    is_finalized: bool = False
    """Whether `weights` have been converted into the result."""
    load_quantized: Callable[[], torch.nn.Module] | None = None
    """Loads the result, once that is quantized otherwise than the model in training."""
    warnings: list[str] = field(default_factory=list)
    """What the conversion has warned of."""
    _num_finalized: int | None = None
    """The number of parameters after the conversion."""
    _is_widened: bool = False
    """Whether a plug-in's conversion was made in float32, because rounding would have lost the update."""

    @property
    def num_parameters(self) -> int:
        """Parameters of the model, including the adapter's."""
        return self._num_finalized or self.plan.model.parameters

    @property
    def has_left_quantized_base(self) -> bool:
        """Whether training had a quantized base model, and the evaluation has the original weights."""
        return self.job.model.quantization is not None and self.load_quantized is not None

    def save(self, folder: Path, progress: ProgressCallback = ignore_progress) -> None:
        """Makes `folder` the run's result, atomically: what was trained, or its conversion. Idempotent."""
        method = self.job.method
        converter = Converter(self.job, self.plan, self.prepared, progress)
        convert = self._choose_conversion(converter)
        finalizer = self.finalizer if method.has_own_conversion else None
        if self.weights != folder:
            clear_subfolder(folder)
            for older in folder.glob("model*.safetensors*"):  # the disk may have no room for two results
                older.unlink()
        elif convert is None and finalizer is None:  # the ranks have written their shards there
            return

        with open_temporary_folder(folder) as staging:
            if finalizer is not None:
                self._save_by_finalizer(finalizer, converter, staging)
            elif convert is None:
                self._save_weights(staging)
            else:
                with self._open_weights(beside=folder) as trained:
                    convert(trained, staging)
            move_folder(staging, folder)

        if (method.prunes or not method.is_generative) and not method.has_own_conversion:
            self._adopt_result(folder)
        self.warnings += converter.warnings

    def _choose_conversion(self, converter: Converter) -> Callable[[Path, Path], None] | None:
        """The function that writes the result from a folder with what was trained. None if there is nothing to do."""
        method = self.job.method
        masks = self.finalizer
        if self.is_finalized or method.has_own_conversion or not self.plan.steps:
            return None
        if isinstance(masks, PruningFinalizer):
            return lambda adapter, target: converter.prune(adapter, masks, target)
        if self.job.merges_adapter:
            return converter.merge
        if method.prunes and converter.dtype != getattr(torch, self.plan.dtype):
            return converter.round
        return None

    def _save_weights(self, folder: Path) -> None:
        """Writes what was trained into the empty `folder`."""
        model = self.weights
        if isinstance(model, Path):
            ignore = shutil.ignore_patterns(MANIFEST)
            shutil.copytree(model, folder, copy_function=link_or_copy, ignore=ignore, dirs_exist_ok=True)
            return

        if self.job.method.saves_classifier and not self.job.merges_adapter:
            model = to_classifier(model)  # no class loads a language model with a score head
            model.config.dtype = getattr(torch, self.plan.dtype)  # rather than that of the master weights
        self.job.adapter.save(model, folder)

    @contextmanager
    def _open_weights(self, *, beside: Path) -> Iterator[Path]:
        """A folder with what was trained, which is saved for the block if it is in memory."""
        if isinstance(self.weights, Path):
            yield self.weights
            return
        with open_temporary_folder(beside.with_name("trained")) as folder:
            self._save_weights(folder)
            yield folder

    def _adopt_result(self, folder: Path) -> None:
        """Frees the trained model, and counts the parameters of the saved one in `folder`."""
        method = self.job.method
        pooling = "rerank" if method.saves_classifier else method.pooling  # a reranker is a sequence classifier too
        saved = load_empty_model(folder, trust_remote_code=self.job.model.trust_remote_code, pooling=pooling)
        self._num_finalized = saved.num_parameters()
        self.weights = folder
        self.is_finalized = True
        shared.release_model()
        free_memory()

    def _save_by_finalizer(self, finalizer: ModelFinalizer, converter: Converter, folder: Path) -> None:
        """Applies a plug-in's conversion, which takes the whole model in memory and consumes it."""
        if not self.is_finalized:
            shared.release_model()  # the conversion may change base weights that a sweep's next trial would reuse
            if self.job.merges_adapter and self.job.model.quantization:
                self.weights = self._load_on_original_weights(beside=folder)
            self.weights = self._finalize(finalizer, converter)
            self.is_finalized = True
            free_memory()

        model: Any = self._load_weights()
        plan = _widen_plan(self.plan) if self._is_widened else self.plan
        set_packed_attention(model, plan.packed_attention)
        self._num_finalized = model.num_parameters()
        dtype = torch.float32 if self._is_widened else converter.dtype
        with quiet():
            save_model(cast_weights(model, dtype), folder)
        parent = {name: value for name, value in dump_facts(self.plan.model).items() if name not in SIZE_FACTS}
        finalizer.write_metadata(folder, model, parent)

    def _finalize(self, finalizer: ModelFinalizer, converter: Converter) -> torch.nn.Module:
        """The result of `finalizer`. Raises ArtifactError if that has lost the adapter's update."""
        adapted: Any = self._load_weights()
        dtype = converter.dtype
        if not isinstance(adapted, PeftModel):
            return finalizer.finalize(adapted, dtype)

        try:
            # Pruning masks are still on the layers, and may cover only the adapter's part of an output.
            trial = TrialMerge(adapted, compares_outputs=not self.job.method.prunes)
            self._is_widened = converter.check_rounding(trial.measure_rounding(dtype))
            if self._is_widened:  # the plug-in may merge in the dtype that the model has
                dtype = torch.float32
                cast_weights(adapted, dtype)
            model = finalizer.finalize(adapted, dtype)
            trial.check_result(model, dtype)
        except MergeMismatchError as error:
            where = f"the finalizer of `{self.job.method.name}`"
            hint = "merge in float32, and round once to the `dtype` that `finalize` gets; the run keeps its checkpoint"
            raise ArtifactError(where, f"its merge is not the trained model: {error}", hint=hint) from None
        if self._is_widened:
            require_float32(model.config)
        return model

    def _load_on_original_weights(self, *, beside: Path) -> torch.nn.Module:
        """The trained adapter on the unquantized base model, on the CPU. Quantized weights cannot hold a merge."""
        base = load_model(self.prepared.model.folder, self.plan.dtype, **make_load_options(self.job, self.plan))
        with self._open_weights(beside=beside) as adapter:
            return PeftModel.from_pretrained(self.job.method.with_head(base), str(adapter), torch_device="cpu")

    def load(self) -> torch.nn.Module:
        """The saved model, to evaluate it."""
        if self.load_quantized is not None:
            return self.load_quantized()
        return self._load_weights(may_share=self.job.adapter.is_pure_lora)

    def _load_weights(self, *, may_share: bool = False) -> torch.nn.Module:
        """The model in memory, or else loaded from its folder. For `may_share`, see `load_base_model`."""
        if isinstance(self.weights, torch.nn.Module):
            return self.weights

        if self.job.adapter.artifact_kind == "model" or self.is_finalized:
            # The folder holds a full model, whose config already has the RoPE scaling.
            plan = _widen_plan(self.plan) if needs_float32(self.weights) else self.plan
            options = make_load_options(self.job, plan) | {"rope_scaling": None, "device": self.device}
            model = load_model(self.weights, plan.dtype, **options)
            configure_model(self.job, plan, model)
            return model

        model = load_base_model(self.job, self.plan, self.prepared, self.device, may_share=may_share)
        model = attach_adapter(self.job, self.plan, model)
        self.job.adapter.load(model, self.weights)
        return model.to(self.device)

    def release(self, saved: Path) -> None:
        """Frees the model, which has been `saved` and is not loaded again."""
        self.weights = saved
        if self.job.evaluate.engine is not None or self.job.quantize:  # both need the shared model's memory
            shared.release_model()
        free_memory()


def _widen_plan(plan: TrainPlan) -> TrainPlan:
    """The plan for a result that needs float32, which the FlashAttention kernels of a 16-bit run do not take."""
    if plan.dtype == "float32":
        return plan
    attention = SDPA if plan.attention in (FLASH, VARLEN) else plan.attention
    return replace(plan, dtype="float32", attention=attention)
