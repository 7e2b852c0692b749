"""The model of a run, loaded with its adapter and parallelized on every rank."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from gc import collect
from typing import TYPE_CHECKING, Any

import torch

from lmray.component_types import SHARDINGS
from lmray.components.methods._load_balancing import LoadBalancing
from lmray.components.methods._masking import make_fused_kernels
from lmray.components.sharding.base import Fill, ParallelModel
from lmray.config import Component
from lmray.context import RunContext
from lmray.job import TrainArgs, TrainJob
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
from lmray.models.loading.load import load_model
from lmray.models.loading.sharded_load import DeferredModel
from lmray.models.lora_delta import LoraDeltas, apply_deltas
from lmray.models.precision import disable_input_casts
from lmray.scheduling.resources.hardware import release_heap, set_mmap_threshold
from lmray.train import shared
from lmray.train.initial_adapter import load_initial_adapter
from lmray.train.planning.kernels import folds_lora
from lmray.train.planning.plan import TrainPlan
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.planning.shape import adapt_model, make_config_options
from lmray.train.step.policy import LossContext, Policy
from lmray.train.step.teacher import Teacher

if TYPE_CHECKING:
    from lmray.components.sharding.base import Sharding


NO_DELTAS: LoraDeltas = {}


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
    args = job.with_planned(plan.settings).train
    loss_contexts = make_loss_contexts(args, parallel.model, fused, liger, folded, keeps_attention=plan.keeps_attention)

    release_heap()  # what loading has freed is in fragments too small for a step's tensors
    aux_loss_coef = plan.model.router_aux_loss_coef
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
        layer_kernels=[kernel for kernel in (liger, folded) if kernel is not None],
    )


def _build_deferred_model(
    job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, device: str
) -> tuple[torch.nn.Module, Fill]:
    """The model with its adapter, its base weights still on the meta device, and the function that loads them. The
    sharding strategy calls that, so that no rank holds much more than its shard."""
    deferred = DeferredModel(prepared.model.folder, plan.dtype, **make_load_options(job, plan))
    configure_model(job, plan, deferred.model)

    # An adapter is created on the device of the weights that it adapts, and on the meta device would get no values.
    placeholders = deferred.use_placeholders() if job.adapter.artifact_kind == "adapter" else nullcontext()
    with placeholders:
        adapted = attach_adapter(job, plan, deferred.model)

    if job.model.quantization:
        deferred.quantize_to_nf4(device)
    return adapted, deferred.materialize


def _load_full_model(
    job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, sharding: Sharding, device: str, base_deltas: LoraDeltas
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
    image_inputs = get_image_inputs(parallel.model) if plan.data.images else None
    if image_inputs and ctx.world_size > 1:
        image_inputs.is_trained = bool(job.model.vision.trained_parts)
        image_inputs.max_over_ranks = _make_tower_sync(job, sharding, parallel, ctx)
    return parallel


def _make_tower_sync(
    job: TrainJob, sharding: Sharding, parallel: ParallelModel, ctx: RunContext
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
    options = make_load_options(job, plan) | {"quantization": job.model.quantization, "device": device}

    cache_key = None
    if may_share and prepared.model.find_image_processor() is None:  # image inputs are bound to their model
        cache_key = repr([folder, prepared.model.digest, plan.dtype, plan.kernels, options])

    model = shared.get_or_load_model(cache_key, lambda: load_model(folder, plan.dtype, **options))
    configure_model(job, plan, model)
    return model


def configure_model(job: TrainJob, plan: TrainPlan, model: torch.nn.Module) -> None:
    """Sets the attention of a freshly loaded `model` for packed sequences, and enables its cache of image features."""
    set_packed_attention(model, plan.packed_attention)

    # The base model identifies the cached features even after training, because only frozen parts are cached.
    identity = plan.model.digest, plan.dtype, job.model.quantization
    enable_feature_cache(model, *identity, trained_parts=job.model.vision.trained_parts)


def attach_adapter(job: TrainJob, plan: TrainPlan, model: torch.nn.Module) -> torch.nn.Module:
    """Attaches the job's freshly initialized adapter to `model`."""
    model.requires_grad_(False)  # the adapter then marks what is trained
    model = job.method.with_head(model)
    token_ids = plan.model.token_ids
    return adapt_model(job, model, steps=plan.steps, token_ids=token_ids, rule=plan.model.target_rule)


def make_load_options(job: TrainJob, plan: TrainPlan) -> dict[str, Any]:
    """The arguments that `load_model` and `DeferredModel` share."""
    # `transformers` chooses the attention, unless it is FlashAttention or the job has named it. Packed attention is set
    # after loading, in `configure_model`.
    is_explicit = job.model.attn_implementation == plan.attention and not plan.packed_attention
    attention = plan.attention if is_explicit or plan.attention == FLASH else None
    return make_config_options(job) | {"attn_implementation": attention}


def free_memory() -> None:
    """Frees unreferenced memory, including the reference cycles of a parallelized model."""
    collect()
    release_heap()
    torch.cuda.empty_cache()  # for other processes, such as vLLM
