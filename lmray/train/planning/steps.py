"""Plan decisions about the loss, sharding and loading, and checks that a job's settings are compatible."""

from __future__ import annotations

import re

from lmray.components.sharding.base import Sharding
from lmray.components.sharding.fsdp2 import Fsdp2, check_separate_experts_supported
from lmray.errors import ConfigError
from lmray.job import TrainArgs, TrainJob
from lmray.models.architectures import get_architecture, list_model_types
from lmray.models.chat import ChatSettings, is_template_name
from lmray.models.loading.quantization import check_bitsandbytes
from lmray.models.shape import ModelShape

QUANTIZATION_LABELS = {
    "nf4": "nf4 with double quantization in the linear layers, frozen",
    "int8": "int8 in the linear layers, frozen",
}


def describe_chat_template(job: TrainJob, chat: ChatSettings) -> dict[str, str]:
    """The plan's reason `chat_template`: which template is used, and why. Empty if it is the model's own."""
    if chat.template is None:
        return {}
    if job.model.chat_template is None:
        why = "the model has no chat template, and the data is prompt-completion pairs"
        return {"chat_template": f"{chat.template} (prompt, completion, EOS): {why}"}
    template = chat.template if is_template_name(chat.template) else "from a file"
    return {"chat_template": f"{template}: set by the job"}


def check_layers(args: TrainArgs, shape: ModelShape) -> None:
    """Raises ConfigError if gradient checkpointing or compilation is on and the model has no decoder layers for it."""
    for name in ("gradient_checkpointing", "torch_compile"):
        if getattr(args, name) and not shape.num_checkpointable_layers:
            found = f"`{name}` needs decoder layers as `transformers` builds them, and this model has none"
            raise ConfigError(f"train.{name}", found, hint="remove it")


def describe_steps(job: TrainJob, shape: ModelShape, steps: int) -> dict[str, str]:
    """Plan descriptions of the loss computation, the quantization, and the pruning schedule for `steps` steps."""
    descriptions = {"loss": _describe_loss(job, shape)}
    if job.model.quantization:
        descriptions["quantization"] = QUANTIZATION_LABELS[job.model.quantization]
    pruning = job.method.describe_pruning(steps)
    if pruning and not steps:
        pruning = pruning.replace(", then trained", ", and saved without recovery")
    if pruning:
        descriptions["pruning"] = pruning
    return descriptions


def _describe_loss(job: TrainJob, shape: ModelShape) -> str:
    # A chunked loss multiplies by the head's weight itself, so it would skip a soft cap or an adapter on the head.
    if not shape.has_linear_head:
        return "from all logits at once: something follows or adapts the head"
    if not job.method.is_generative:
        return "from a score at the end of each completion"
    if job.method.distills:
        description = "chunked, with the divergence from a teacher's logits"
        if job.method.needs_reference:
            description += ": those of the base model"
        return description
    return "chunked cross-entropy: nothing follows the output head"


def choose_loading(job: TrainJob, shape: ModelShape, sharding: Sharding) -> tuple[str, dict[str, str]]:
    """The loading mode, `whole` or `by part`, and the reason if the weights are sharded."""
    if "weights" not in sharding.sharded_state:
        return "whole", {}

    why_whole = shape.full_load_reason
    if job.adapter.init_reads_base:
        why_whole = f"`{job.adapter.name}` with these settings is initialized from the model's weights"
    if why_whole:
        return "whole", {"loading": f"on every worker, before they are sharded: {why_whole}"}
    return "by part", {"loading": "each worker reads only its shard of the weights"}


def check_virtual_tokens(job: TrainJob) -> None:
    """Raises ConfigError for settings that conflict with the virtual tokens of prompt tuning or prefix tuning."""
    if not job.adapter.virtual_tokens:
        return

    found = f"the virtual tokens of `{job.adapter.name}` would precede only the first example of a packed sequence"
    if job.method.data_kind in ("pairs", "unpaired"):  # PEFT also drops the position ids that keep them apart
        found = f"`{job.method.name}` packs two completions into each sequence, and {found}"
        raise ConfigError("adapter.name", found, hint="`adapter: {name: lora}`")
    if job.method.concat_mode == "apart":
        raise ConfigError("method.cross_document_attention", found, allowed="true")
    if job.data.packing:
        raise ConfigError("data.packing", found, allowed="false")

    for task in job.evaluate.tasks:
        if task.generates:
            found = (
                f"`{task.name}` needs completions, which the native engine cannot generate with `{job.adapter.name}`"
            )
            raise ConfigError("evaluate.tasks", found, hint="`loss` and multiple-choice tasks need none")


def check_checkpointed_prefix(job: TrainJob) -> None:
    """Raises ConfigError for prefix tuning with gradient checkpointing. The prefix reaches a layer as its KV cache,
    which `transformers` withholds from checkpointed layers."""
    if job.adapter.name == "prefix_tuning" and job.train.gradient_checkpointing:
        found = "checkpointed layers would not see the keys and values of `prefix_tuning`"
        hint = "set `train.gradient_checkpointing=false train.activation_offloading=false`, or `adapter=prompt_tuning`"
        raise ConfigError("train.gradient_checkpointing", found, allowed="false", hint=hint)


def check_reference(job: TrainJob) -> None:
    """Raises ConfigError if the method needs a reference model and disabling the adapter does not restore it."""
    if not job.method.needs_reference:
        return
    # The reference model is not a second copy: it is the model in training, with its adapter disabled.
    if not job.adapter.changes_base and not job.adapter.virtual_tokens:
        return

    found = f"`{job.method.name}` needs a reference model, which disabling `{job.adapter.name}` does not restore"
    hint = "`adapter: {name: lora}`, or a reference-free method: `simpo`, `orpo`"
    if job.method.distills:
        teacher = f"`method: {{name: distill, teacher: {{source: {job.model.source}}}}}`"
        hint = f"`adapter: {{name: lora}}`, or a second copy of the base model as the teacher: {teacher}"
    raise ConfigError("adapter.name", found, hint=hint)


def check_sharding(job: TrainJob, sharding: Sharding) -> None:
    """Raises ConfigError if the sharding strategy conflicts with the method, adapter or optimizer."""
    _check_rollouts(job, sharding)
    _check_sharded_optimizer(job, sharding)
    _check_head(job, sharding)


def check_separate_experts(job: TrainJob, shape: ModelShape, sharding: Sharding) -> None:
    """Raises ConfigError if the job trains experts that are separate modules, and this PyTorch's FSDP2 cannot."""
    trains_them = any(re.search(r"\.experts\.\d+\.", layer.name) for layer in shape.adapted)
    if trains_them and isinstance(sharding, Fsdp2) and job.resources.workers.max > 1:
        check_separate_experts_supported()


def _check_rollouts(job: TrainJob, sharding: Sharding) -> None:
    """Raises ConfigError if an online method cannot sample rollouts from the model in training."""
    if job.method.rollout_config is None:
        return

    name = job.method.name
    if "weights" in sharding.sharded_state and not job.resources.rollout_workers:
        found = f"`{sharding.name}` shards the weights, but `{name}` samples from each worker's full model"
        hint = "with an adapter, `resources.rollout_workers=1` samples on a worker of its own"
        raise ConfigError("sharding.name", found, allowed="single, ddp, or `deepspeed` at stage 1 or 2", hint=hint)
    if job.adapter.virtual_tokens:
        found = f"`{name}` samples completions, which is not supported with `{job.adapter.name}`"
        raise ConfigError("adapter.name", found, hint="`adapter: lora`")


def _check_head(job: TrainJob, sharding: Sharding) -> None:
    """Raises ConfigError if a fully fine-tuned model with a new head, such as a reward model's, would have to be loaded
    again: no `transformers` class can load it. Sharded weights and `load_best_model_at_end` both need that."""
    if not job.trains_new_head or job.merges_adapter:
        return

    unsupported = f"does not support full fine-tuning with the new head of `{job.method.name}`"
    hint = "`adapter: lora` supports both"
    if "weights" in sharding.sharded_state:
        raise ConfigError("sharding.name", f"`{sharding.name}` {unsupported}", hint=hint)
    if job.train.load_best_model_at_end:
        raise ConfigError("train", f"`load_best_model_at_end` {unsupported}", hint=hint)


def _check_sharded_optimizer(job: TrainJob, sharding: Sharding) -> None:
    """Raises ConfigError if the optimizer step is sharded but the adapter or optimizer needs full weights."""
    if "optimizer" not in sharding.sharded_state:
        return

    def make_error(field: str, component: str) -> ConfigError:
        found = f"`{sharding.name}` shards the weights, which `{component}` needs unsharded on every worker"
        return ConfigError(field, found, hint="with `sharding: ddp` every worker holds the full weights")

    if job.adapter.needs_unsharded_weights:
        raise make_error("sharding.name", job.adapter.name)
    # Only an optimizer that updates each element by itself gives the same result on a shard as on the whole matrix.
    if not job.train.optim.elementwise:
        raise make_error("train.optim", job.train.optim.name)


def check_quantization(job: TrainJob, sharding: Sharding, shape: ModelShape) -> None:
    """Raises ConfigError if the quantization library is missing, or quantized weights would be changed or sharded."""
    check_bitsandbytes()
    if job.adapter.changes_base:
        found = f"`{job.adapter.name}` with these settings changes the base weights, which are quantized and frozen"
        hint = "train an adapter like `lora`, or the unquantized model: `model.quantization: null`"
        raise ConfigError("model.quantization", found, hint=hint)

    if "weights" in sharding.sharded_state:
        obstacle = find_quantized_sharding_obstacle(job, shape)
        if obstacle:
            allowed = "sharding: single, ddp, or `deepspeed` at stage 1 or 2"
            raise ConfigError("model.quantization", obstacle, allowed=allowed)


def find_quantized_sharding_obstacle(job: TrainJob, shape: ModelShape) -> str | None:
    """The reason why the job's quantized weights cannot be sharded, or None if they can."""
    if not job.can_shard_quantized:
        supported = (
            "`fsdp2` shards `nf4` under a `lora` that is kept as an adapter and not initialized from the weights"
        )
        return f"quantized weights cannot be sharded in this job: {supported}"
    if shape.full_load_reason:
        return f"quantized weights cannot be sharded, since {shape.full_load_reason}"
    return None


def check_context_parallel(
    job: TrainJob, shape: ModelShape, sharding: Sharding, *, has_images: bool, is_eager: bool
) -> None:
    """Raises ConfigError if the job rules out the context parallelism or the hybrid sharding that it asks for."""
    size = sharding.context_parallel_size
    forms_groups = size > 1 or getattr(sharding, "dp_shard_size", None)
    if job.resources.workers.elastic and forms_groups:
        found = "`context_parallel` and `dp_shard_size` need a fixed number of workers"
        raise ConfigError("sharding", found, hint=f"set `resources.workers={job.resources.workers.max}`")
    if size == 1:
        return

    where = "sharding.context_parallel"
    if not get_architecture(shape.model_type).context_parallel or job.model.trust_remote_code or has_images:
        allowed = ", ".join(list_model_types("context_parallel"))
        raise ConfigError(where, f"is not verified for the code of `{shape.model_type}`", allowed=allowed)

    # In attention, each worker of a group takes an equal share of the heads.
    num_heads = shape.key_value_heads
    if num_heads % size:
        divisors = [str(n) for n in range(1, num_heads + 1) if num_heads % n == 0]
        raise ConfigError(where, f"{size} does not divide {num_heads} key-value heads", allowed=", ".join(divisors))

    def make_error(feature: str, change: str) -> ConfigError:
        return ConfigError(where, f"does not work with {feature}", hint=f"set `{change}`")

    if is_eager:
        raise make_error("eager attention", "model.attn_implementation=sdpa")
    if job.train.torch_compile:
        raise make_error("compiled layers", "train.torch_compile=false")
    if _has_load_balancing_loss(job, shape):
        raise make_error("a load-balancing loss", "train.router_aux_loss_coef=0")
    if job.method.prunes or job.method.rollout_config:
        raise make_error(f"`{job.method.name}`", "sharding.context_parallel=1")
    if job.adapter.virtual_tokens:
        raise make_error(f"`{job.adapter.name}`", "adapter=lora")


def _has_load_balancing_loss(job: TrainJob, shape: ModelShape) -> bool:
    """Whether the router's auxiliary loss has a coefficient: the job's or, if the router is trained, the model's."""
    coefficient = job.train.router_aux_loss_coef
    if coefficient is None and shape.experts and shape.experts.is_router_trained:
        coefficient = shape.experts.router_aux_loss_coef
    return bool(coefficient)


def check_pruning(job: TrainJob, sharding: Sharding | None = None) -> None:
    """Raises ConfigError for settings that conflict with a pruning method. `sharding` is None until it is chosen."""
    if not job.method.prunes:
        return

    if job.model.quantization:
        found = f"`{job.method.name}` prunes weights, and quantized weights cannot be pruned"
        hint = "prune the unquantized model (`model.quantization: null`), then quantize the result"
        raise ConfigError("model.quantization", found, hint=hint)
    if job.adapter.virtual_tokens:
        found = f"`{job.adapter.name}` cannot be merged into the pruned model: its virtual tokens are not weights"
        raise ConfigError("adapter.name", found, hint="`adapter: {name: lora}`")
    if job.adapter.init_modifies_base and job.method.trains_under_masks:
        found = "moves part of the base weights into the adapter, which temporarily masked units would lose"
        raise ConfigError("adapter.init_lora_weights", found, allowed="true, gaussian, orthogonal")
    if job.train.torch_compile and not job.method.slices:
        found = f"compiled layers would not see the masks of `{job.method.name}`, which change every step"
        raise ConfigError("train.torch_compile", found, allowed="false")
    if job.train.optim.is_schedule_free and job.method.trains_under_masks:
        found = f"`{job.train.optim.name}` averages weights, so those that `{job.method.name}` zeroes would not stay 0"
        raise ConfigError("train.optim", found, hint="`adamw_torch` does not")
    if sharding is not None and sharding.owns_backward:
        found = f"mask gradients cannot be computed through the engine of `{sharding.name}`"
        raise ConfigError("sharding.name", found, allowed="single, ddp, fsdp2")


def check_resumable(job: TrainJob, sharding: Sharding) -> None:
    """Raises ConfigError if the job would resume from checkpoints automatically and `sharding` cannot."""
    if sharding.can_resume:
        return

    hint = "offload to the `cpu` instead of `nvme`"
    if job.resources.workers.elastic:
        found = "elastic training resumes from a checkpoint, which NVMe offload does not support"
        raise ConfigError("resources.workers", found, hint=hint)
    if job.resources.on_oom == "halve":
        found = "`halve` resumes from a checkpoint, which NVMe offload does not support"
        raise ConfigError("resources.on_oom", found, hint=f"set `resources.on_oom=fail`, or {hint}")


def check_loftq(job: TrainJob, shape: ModelShape) -> None:
    """Raises ConfigError if LoftQ is requested without NF4, or if the original weights cannot be read one by one."""
    if not job.adapter.init_reads_quantization_error:
        return

    if job.model.quantization != "nf4":
        description = f"quantized to {job.model.quantization}" if job.model.quantization else "not quantized"
        found = f"`loftq` is initialized from the NF4 quantization error, but the weights are {description}"
        hint = "set `model.quantization: nf4`, or `init_lora_weights: true`"
        raise ConfigError("adapter.init_lora_weights", found, hint=hint)
    if shape.full_load_reason:
        found = f"`loftq` must read every original weight, but cannot: {shape.full_load_reason}"
        raise ConfigError("adapter.init_lora_weights", found, hint="`init_lora_weights: true` needs none")
