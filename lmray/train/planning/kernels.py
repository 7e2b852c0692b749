"""Chooses the attention implementation and the kernels of a training run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch

from lmray.components.sharding.base import Sharding
from lmray.errors import ConfigError
from lmray.job import TrainJob
from lmray.models.kernels.attention import FLEX, SDPA, VARLEN, has_varlen_attention
from lmray.models.kernels.packing_support import FLASH, PackingSupport
from lmray.models.shape import ModelShape
from lmray.scheduling.resources.hardware import Machine

GPU_ATTENTION = {
    VARLEN: "its kernels need a GPU",
    FLASH: "its kernels need a GPU",
    FLEX: "PyTorch supports its backward pass on GPUs only",
}
"""Attention implementations that cannot train on a CPU, with the reason."""
DEFAULT_REASON = "the default of `transformers` for the architecture"
INSTALL_LIGER = "pip install 'lmray[gpu]'"


def choose_attention(
    job: TrainJob,
    support: PackingSupport,
    machines: Sequence[Machine],
    *,
    dtype: str,
    device: str,
    has_images: bool = False,
) -> tuple[str | None, str]:
    """The attention implementation on `machines` (None: the default of `transformers`), and the reason. Raises
    ConfigError if the requested one cannot train there."""
    requested = job.model.attn_implementation
    if device == "cpu" and requested in GPU_ATTENTION:
        found = f"`{requested}` cannot train on a CPU: {GPU_ATTENTION[requested]}"
        raise ConfigError("model.attn_implementation", found, allowed="auto, eager, sdpa")
    if requested == "auto" and (device == "cpu" or job.method.pooling):
        return None, DEFAULT_REASON
    obstacles = _find_obstacles(job, support, machines, dtype=dtype, has_images=has_images)
    if requested == "auto":
        return _choose_on_gpu(job, support, obstacles)
    if requested in (FLASH, VARLEN) and (problem := _why_not_half_precision(machines, dtype)):
        raise ConfigError("model.attn_implementation", f"`{requested}` {problem}", hint="use `auto` or `sdpa`")
    if requested in (VARLEN, FLEX) and obstacles[requested]:
        if requested == VARLEN:
            raise ConfigError("model.attn_implementation", f"`{VARLEN}` {obstacles[VARLEN]}", hint="use `auto`")
        return None, f"{DEFAULT_REASON}, in place of the job's `{FLEX}`, which {obstacles[FLEX]}"
    if requested == FLASH and (missing := _describe_missing("flash_attn", machines) or support.flash_limitation):
        attention, reason = _choose_on_gpu(job, support, obstacles)  # `transformers` would download kernels
        return attention, f"in place of the job's `{FLASH}`, since {missing}; {reason}"
    return requested, "set by the job"


def _choose_on_gpu(
    job: TrainJob, support: PackingSupport, obstacles: Mapping[str, str | None]
) -> tuple[str | None, str]:
    needs_flex = support.traits is not None and support.traits.needs_flex
    isolates = job.method.concat_mode == "apart" or (job.data.packing and not job.method.concat_mode)
    needs_padding = job.micro_batch_size > 1 and not job.method.concat_mode
    shares = job.train.prefix_sharing == "on" or job.method.data_kind == "pairs"
    if not (needs_flex or isolates or needs_padding or shares):
        return None, f"{DEFAULT_REASON}; sequences need neither a mask nor padding"
    preferred, *others = (FLEX, FLASH) if needs_flex else (VARLEN, FLASH, FLEX)
    for name in (preferred, *others):
        if obstacles[name] is None:
            return name, "packed examples need no mask with it, and batches no padding"
    return None, f"{DEFAULT_REASON}, with a dense mask for packed examples: `{preferred}` {obstacles[preferred]}"


def _find_obstacles(
    job: TrainJob, support: PackingSupport, machines: Sequence[Machine], *, dtype: str, has_images: bool
) -> dict[str, str | None]:
    """For each padding-free implementation, what keeps `auto` from choosing it, as the predicate of a sentence."""
    common = (
        (job.adapter.virtual_tokens, "does not support virtual tokens"),
        (has_images and not support.has_causal_images, "is not verified for this model's attention within images"),
    )
    half_precision = _why_not_half_precision(machines, dtype)
    conflicts = {
        VARLEN: (
            (support.varlen_limitation, f"is not supported: {support.varlen_limitation}"),
            (half_precision, half_precision),
            (not has_varlen_attention(), f"needs a newer PyTorch than {torch.__version__}"),
        ),
        FLEX: (
            (support.flex_limitation, f"is not supported: {support.flex_limitation}"),
            (not all(machine.gpu_bfloat16 for machine in machines), "needs an Ampere GPU or newer"),
            (dtype == "float32" and job.model.attn_implementation != FLEX, half_precision),
        ),
        FLASH: (
            (support.flash_unsupported_reason or half_precision, "is not supported"),
            (job.train.torch_compile or job.train.prefix_sharing == "on", "conflicts with the job"),
            (_describe_missing("flash_attn", machines), "is not installed"),
        ),
    }
    return {name: next((text for applies, text in (*common, *own) if applies), None) for name, own in conflicts.items()}


def _why_not_half_precision(machines: Sequence[Machine], dtype: str) -> str | None:
    if dtype == "float32":
        return f"does not support {dtype}"
    old = [machine.name for machine in machines if machine.gpus and not machine.gpu_bfloat16]
    return f"does not run on the GPU of {old[0]}: it needs an Ampere GPU or newer" if old else None


def has_flash_kernel(machines: Sequence[Machine], dtype: str) -> bool:
    """Whether SDPA can use its flash kernel in `dtype` on all GPUs of `machines`."""
    return _why_not_half_precision(machines, dtype) is None


def emulates_bfloat16(machines: Sequence[Machine], dtype: str) -> bool:
    """Whether `dtype` is bfloat16, and a GPU of `machines` is too old to compute in it natively."""
    return dtype == "bfloat16" and not has_flash_kernel(machines, dtype)


def describe_gpu_attention(attention: str, machines: Sequence[Machine], dtype: str) -> str | None:
    """What the implementation `attention` costs on the GPUs of `machines`, if that is more than a flash kernel."""
    if attention == "eager":
        return "it stores all attention scores, so its memory grows with the square of the length"
    if attention != SDPA or has_flash_kernel(machines, dtype):
        return None

    upcast = " in float32" if emulates_bfloat16(machines, dtype) else ""
    obstacle = _why_not_half_precision(machines, dtype)
    return f"it uses the memory-efficient kernel{upcast} on repeated keys and values, as the flash kernel {obstacle}"


def _describe_missing(package: str, machines: Sequence[Machine]) -> str | None:
    """A message if `package` (an import name) is missing on any of `machines`, else None."""
    lacking = [machine.name for machine in machines if package not in machine.libraries]
    return f"`{package.replace('_', '-')}` is not installed on {lacking[0]}" if lacking else None


def check_packing_support(job: TrainJob, support: PackingSupport) -> None:
    """Raises ConfigError if packed examples would attend to each other, or FlashAttention miss their boundaries."""
    requested = job.model.attn_implementation
    if requested == FLASH and not (support.isolates_by_cu_seqlens or support.is_recurrent):
        found = f"`{requested}` cannot be used: {support.flash_unsupported_reason}"
        raise ConfigError("model.attn_implementation", found, hint="`auto` picks one that the model supports")
    if support.is_isolated_with(requested):
        return

    found = "the model's code does not pass the boundaries of packed examples to attention"
    if support.is_recurrent:
        found = "the model has recurrent layers, which carry state from one packed example into the next"
    if job.method.data_kind in ("pairs", "unpaired"):  # whatever `data.packing` says
        found = f"`{job.method.name}` packs two completions into each sequence, and {found}"
        allowed = "a method that reads one completion at a time, such as `sft` or `grpo`"
        hint = "use a `model.source` that supports packing: see the support matrix in docs/models.md"
        raise ConfigError("method", found, allowed=allowed, hint=hint)
    if job.method.concat_mode == "apart":
        raise ConfigError("method.cross_document_attention", found, allowed="true")
    if job.data.packing:
        raise ConfigError("data.packing", found, allowed="false")


def find_fused_conflict(job: TrainJob) -> str | None:
    """The job setting that rules out fused kernels, or None."""
    if job.model.attn_implementation != "auto":
        return f"the job sets attention to `{job.model.attn_implementation}`"
    return _find_layer_conflict(job)


def _find_layer_conflict(job: TrainJob) -> str | None:
    return "`torch_compile` compiles the model's own layers" if job.train.torch_compile else None


def choose_kernels(
    job: TrainJob, shape: ModelShape, machines: Sequence[Machine], *, device: str, sharding: Sharding
) -> tuple[str, str]:
    """The kernels to use on `machines`, and the reason. Raises ConfigError if the requested ones are unsupported."""
    requested = job.model.kernels
    unsupported = shape.fused_unsupported_reason if device == "cpu" else "the fused kernels run on CPUs"
    fused = find_fused_conflict(job) or unsupported
    if "weights" in sharding.sharded_state:
        fused = "the fused kernels need unsharded weights"
    liger = _why_not_liger(job, shape, machines) if device == "cuda" else "Liger's kernels run on GPUs"
    for name, why_not in (("fused", fused), ("liger", liger)):
        if requested == name and why_not:
            hint = "`kernels: auto` uses them where they are supported"
            raise ConfigError("model.kernels", f"`{name}` is unsupported: {why_not}", allowed="auto, plain", hint=hint)
    if requested != "auto":
        return requested, "set by the job"
    if device == "cuda":
        return ("plain", liger) if liger else ("liger", "Liger's kernels are installed and support the architecture")
    return ("plain", fused) if fused else ("fused", "the fused kernels support the model's modules")


def folds_lora(job: TrainJob, kernels: str) -> bool:
    """Whether LoRA layers run as `lmray.models.kernels.folded_lora` has them. The fused kernels have their own."""
    return kernels != "fused" and job.model.kernels != "plain" and not job.train.torch_compile


def _why_not_liger(job: TrainJob, shape: ModelShape, machines: Sequence[Machine]) -> str | None:
    unsupported = shape.liger_unsupported_reason
    if job.method.prunes and not job.method.slices:
        return "pruning masks are inserted between the model's layers"
    why_not = _find_layer_conflict(job) or (f"for Liger's kernels, {unsupported}" if unsupported else None)
    missing = _describe_missing("liger_kernel", machines)
    return why_not or (f"{missing}: run `{INSTALL_LIGER}` there for faster steps" if missing else None)
