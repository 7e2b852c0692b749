"""The model of a run: loaded with its adapter and parallelized on every rank; after training, what rank 0 saves and
evaluates of it. Rank 0 holds at most one full model at a time; see `sharded_evaluation` for what needs none."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from gc import collect
from pathlib import Path
from typing import Any

import torch
from peft import PeftModel

from lmray.components import SHARDINGS
from lmray.config import Component
from lmray.context import RunContext
from lmray.job import TrainArgs, TrainJob
from lmray.logs import get_logger
from lmray.methods._load_balancing import LoadBalancing
from lmray.methods._masking import make_fused_kernels
from lmray.methods.base import ModelFinalizer
from lmray.metrics.progress_state import ProgressCallback, ignore_progress
from lmray.models.kernels.attention import set_packed_attention
from lmray.models.kernels.empty_experts import guard_empty_experts
from lmray.models.kernels.folded_lora import FoldedLora
from lmray.models.kernels.fused import FusedKernels
from lmray.models.kernels.kept_attention import keep_attention_outputs
from lmray.models.kernels.liger import LigerKernels
from lmray.models.kernels.neftune import add_embedding_noise
from lmray.models.kernels.packing_support import FLASH
from lmray.models.kinds import enable_feature_cache, get_image_inputs
from lmray.models.layers import CompiledLayers, enable_activation_offloading, enable_gradient_checkpointing
from lmray.models.loading.load import load_empty_model, load_model
from lmray.models.loading.merge_to_disk import write_merged
from lmray.models.loading.sharded_load import DeferredModel
from lmray.models.loading.weight_files import save_model
from lmray.models.lora_delta import LoraDeltas, apply_deltas
from lmray.models.merge_in_memory import measure_rounding, merge_and_round
from lmray.models.merge_rounding import MergeRounding
from lmray.models.precision import cast_weights, disable_input_casts, get_stored_dtype
from lmray.models.quiet import quiet
from lmray.resources.hardware import release_heap, set_mmap_threshold
from lmray.sharding.base import Fill, ParallelModel
from lmray.storage.files import MANIFEST, replace_folder
from lmray.train import shared
from lmray.train.initial_adapter import load_initial_adapter
from lmray.train.planning.evaluation import merges_on_disk
from lmray.train.planning.kernels import folds_lora
from lmray.train.planning.plan import TrainPlan
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.planning.shape import resolve_adapter
from lmray.train.policy import LossContext, Policy
from lmray.train.teacher import Teacher

NO_DELTAS: LoraDeltas = {}
SIZE_FACTS = ("disk_bytes", "host_bytes")
"""Facts in the plan's `model` that depend on the placement, and so belong in no result."""
logger = get_logger(__name__)


def make_policy(
    job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, ctx: RunContext, *, base_deltas: LoraDeltas = NO_DELTAS
) -> Policy:
    """Builds the parallelized model with its adapter and optimizer. It depends only on the job, the plan, and
    `base_deltas`, which are added to the base weights. Collective."""
    sharding: Any = Component(SHARDINGS).decode(plan.sharding)
    if sharding.sharded_state and plan.device == "cpu":  # a job that shards has no memory to lose to fragmentation
        set_mmap_threshold()

    fill = None
    with ctx.sync_errors():  # so that no rank goes on to a collective if another cannot load the model
        if plan.loading == "by part":
            adapted, fill = _build_deferred_model(job, plan, prepared, ctx.device)
        else:
            adapted = _load_full_model(job, plan, prepared, sharding, ctx.device, base_deltas)
        load_initial_adapter(job, adapted)
        guard_empty_experts(adapted, ctx.device)
        teacher = Teacher.load(prepared.teacher, dtype=plan.dtype, device=ctx.device) if prepared.teacher else None

    # The adapter was initialized from one seed on all ranks. From here on, each needs its own dropout masks.
    torch.manual_seed(job.train.seed + ctx.rank)
    parallel = _parallelize(job, plan, ctx, sharding, adapted, fill)

    objective = job.method.objective()
    method_callback = job.method.make_callback(parallel, steps=plan.steps, seed=job.train.seed)
    fused = make_fused_kernels(parallel.model, method_callback) if plan.kernels == "fused" else None
    liger = LigerKernels(parallel.model) if plan.kernels == "liger" else None
    folded = FoldedLora(parallel.model) if folds_lora(job, plan.kernels) else None
    loss_contexts = make_loss_contexts(
        job.train, parallel.model, fused, liger, folded, keeps_attention=plan.keeps_attention
    )

    release_heap()  # what loading has freed is in fragments too small for a step's tensors
    aux_loss_coef = plan.model.get("router_aux_loss_coef")
    return Policy(
        parallel,
        objective,
        max_grad_norm=job.train.max_grad_norm,
        adapter=job.adapter,
        fused=fused,
        loss_contexts=loss_contexts,
        method_callback=method_callback,
        load_balancing=LoadBalancing(parallel.model, aux_loss_coef) if aux_loss_coef else None,
        teacher=teacher,
        prefix_sharing=plan.prefix_sharing,
        pooler=prepared.pooler,
        device=ctx.device,
    )


def _build_deferred_model(
    job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, device: str
) -> tuple[torch.nn.Module, Fill]:
    """The model with its adapter, its base weights still on the meta device, and the function that loads them. The
    sharding strategy calls that, so that no rank holds much more than its shard."""
    deferred = DeferredModel(prepared.model.folder, plan.dtype, **_load_options(job, plan))
    _configure(job, plan, deferred.model)

    # An adapter is created on the device of the weights that it adapts, and on the meta device would get no values.
    placeholders = deferred.use_placeholders() if job.adapter.artifact_kind == "adapter" else nullcontext()
    with placeholders:
        adapted = attach_adapter(job, plan, deferred.model)

    if job.model.quantization:
        deferred.quantize_to_nf4(device)
    return adapted, deferred.materialize


def _load_full_model(
    job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, sharding: Any, device: str, base_deltas: LoraDeltas
) -> torch.nn.Module:
    """Loads all weights of the base model, adds `base_deltas` to them, and attaches the adapter."""
    if "weights" in sharding.sharded_state:  # only this rank's shard will go to its GPU
        device = "cpu"
    is_base_unchanged = job.adapter.is_pure_lora and sharding.name == "single" and not base_deltas
    base = load_base_model(job, plan, prepared, device, may_share=is_base_unchanged)
    apply_deltas(base, base_deltas)
    return attach_adapter(job, plan, base)


def _parallelize(
    job: TrainJob, plan: TrainPlan, ctx: RunContext, sharding: Any, adapted: torch.nn.Module, fill: Fill | None
) -> ParallelModel:
    """Hands `adapted` to the sharding strategy, which moves it to the device and creates its optimizer. Collective."""

    def make_optimizer(model: torch.nn.Module) -> torch.optim.Optimizer:
        groups = job.adapter.parameter_groups(model)
        args = job.train
        return args.optim.make_optimizer(groups, learning_rate=args.learning_rate, weight_decay=args.weight_decay)

    if fill is None:  # only the strategies that shard weights have this parameter
        parallel = sharding.parallelize(adapted, make_optimizer, ctx.device, dtype=plan.dtype)
    else:
        parallel = sharding.parallelize(adapted, make_optimizer, ctx.device, dtype=plan.dtype, fill=fill)

    # Ranks get different numbers of images, or none, but must all take part in the vision tower's collectives.
    image_inputs = get_image_inputs(parallel.model) if plan.data.get("images") else None
    if image_inputs and ctx.world_size > 1:
        image_inputs.is_trained = bool(job.model.vision.trained_parts)
        image_inputs.max_over_ranks = _make_tower_sync(job, sharding, parallel, ctx)
    return parallel


def _make_tower_sync(
    job: TrainJob, sharding: Any, parallel: ParallelModel, ctx: RunContext
) -> Callable[[int], int] | None:
    """A function that returns the maximum of a count over all ranks, so that all run the vision tower equally often.
    None if a pass through the tower is not collective: ranks without images then need not wait for it."""
    gathers_weights = "weights" in sharding.sharded_state
    reduces_gradients = sharding.sharded_state and job.model.vision.trained_parts
    if not gathers_weights and not reduces_gradients:
        return None

    def max_over_ranks(count: int) -> int:
        if not gathers_weights and not torch.is_grad_enabled():  # only the backward pass is collective
            return count
        # `parallel` can only sum, so each rank puts its count into a slot of its own.
        counts = torch.zeros(ctx.world_size, dtype=torch.int64)
        counts[ctx.rank] = count
        return int(parallel.all_reduce_tensor(counts).max())

    return max_over_ranks


def make_loss_contexts(
    args: TrainArgs,
    model: torch.nn.Module,
    fused: FusedKernels | None,
    liger: LigerKernels | None = None,
    folded: FoldedLora | None = None,
    *,
    keeps_attention: bool = False,
) -> list[LossContext]:
    """Sets up compilation and gradient checkpointing on the parallelized `model`, and returns the contexts to enter
    around each micro-batch's loss. `fused`, `liger`, `folded`: kernels that replace the stock ones. `keeps_attention`:
    checkpointed layers, unless they are compiled, keep attention's output."""
    kernels = [kernel for kernel in (liger, folded) if kernel is not None]
    loss_contexts: list[LossContext] = [lambda _, kernel=kernel: kernel.activate() for kernel in kernels]
    if args.torch_compile:
        compiled = CompiledLayers(model)
        loss_contexts.append(lambda _: compiled.activate())
    alpha = args.neftune_noise_alpha
    if alpha is not None:
        loss_contexts.append(lambda batch: add_embedding_noise(model, alpha, batch.example_lengths))

    if args.gradient_checkpointing:
        # Layers are recomputed in the backward pass, after the contexts above have ended, and need the same kernels.
        patches = [disable_input_casts(model), *(kernel.patches for kernel in kernels)]
        recompute = fused.reactivate if fused else nullcontext
        if args.torch_compile:  # the recomputation is part of the compiled graph
            recompute = None
        enable_gradient_checkpointing(model, recompute, patches)
        if keeps_attention and not args.torch_compile:
            keep_attention_outputs(model)
    if args.activation_offloading:
        enable_activation_offloading(model)
    return loss_contexts


def load_base_model(
    job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, device: str, *, may_share: bool = False
) -> torch.nn.Module:
    """Loads the job's base model onto `device`. `may_share` promises that its weights will stay as they are, so that
    the trials of a sweep can share one copy."""
    folder = prepared.model.folder
    options = _load_options(job, plan) | {"quantization": job.model.quantization, "device": device}

    cache_key = None
    if may_share and prepared.model.find_image_processor() is None:  # image inputs are bound to their model
        cache_key = repr([folder, prepared.model.digest, plan.dtype, plan.kernels, options])

    model = shared.get_or_load_model(cache_key, lambda: load_model(folder, plan.dtype, **options))
    _configure(job, plan, model)
    return model


def _configure(job: TrainJob, plan: TrainPlan, model: torch.nn.Module) -> None:
    """Sets the attention of a freshly loaded `model` for packed sequences, and enables its cache of image features."""
    set_packed_attention(model, plan.packed_attention)

    # The base model identifies the cached features even after training, because only frozen parts are cached.
    identity = plan.model["digest"], plan.dtype, job.model.quantization
    enable_feature_cache(model, *identity, trained_parts=job.model.vision.trained_parts)


def attach_adapter(job: TrainJob, plan: TrainPlan, model: torch.nn.Module) -> torch.nn.Module:
    """Attaches the job's freshly initialized adapter to `model`."""
    adapter = resolve_adapter(job, plan.steps).with_tokens(plan.model.get("token_ids", ()))
    adapter = adapter.with_target_rule(plan.model.get("target_rule", "peft"))

    model.requires_grad_(False)  # the adapter then marks what is trained
    return adapter.attach(job.method.with_head(model), seed=job.train.seed)


def _load_options(job: TrainJob, plan: TrainPlan) -> dict[str, Any]:
    """The arguments that `load_model` and `DeferredModel` share."""
    # `transformers` chooses the attention, unless it is FlashAttention or the job has named it. Packed attention is set
    # after loading, in `_configure`.
    is_explicit = job.model.attn_implementation == plan.attention and not plan.packed_attention
    return {
        "attn_implementation": plan.attention if is_explicit or plan.attention == FLASH else None,
        "trust_remote_code": job.model.trust_remote_code,
        "rope_scaling": job.model.rope_scaling,
        "pooling": job.method.pooling,
    }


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
        base = load_model(self.prepared.model.folder, self.plan.dtype, **_load_options(self.job, self.plan))
        with self._open_adapter_folder() as adapter:
            return PeftModel.from_pretrained(self.job.method.with_head(base), str(adapter), torch_device="cpu")

    def _load_trained(self) -> torch.nn.Module:
        """The model as it was trained: the one in memory, or else loaded from its folder."""
        if isinstance(self.weights, torch.nn.Module):
            return self.weights

        if self.job.adapter.artifact_kind == "model" or self.is_finalized:
            # The folder holds a full model, whose config already has the RoPE scaling.
            options = _load_options(self.job, self.plan) | {"rope_scaling": None, "device": self.device}
            model = load_model(self.weights, self.plan.dtype, **options)
            _configure(self.job, self.plan, model)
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


def free_memory() -> None:
    """Frees unreferenced memory, including the reference cycles of a parallelized model."""
    collect()
    release_heap()
    torch.cuda.empty_cache()  # for other processes, such as vLLM
