"""Chooses the attention implementation and the kernels of a training run."""

from __future__ import annotations

from collections.abc import Sequence

from lmray.errors import ConfigError
from lmray.job import TrainJob
from lmray.models.kernels.packing_support import FLASH, INSTALL_FLASH, PackingSupport
from lmray.models.shape import ModelShape
from lmray.resources.hardware import Machine
from lmray.sharding.base import Sharding

GPU_ATTENTION = {
    "flash_attention_2": "its kernels need a GPU",
    "flex_attention": "PyTorch supports its backward pass on GPUs only",
}
"""Attention implementations that cannot train on a CPU, with the reason."""
DEFAULT_REASON = "the default of `transformers` for the architecture"
INSTALL_LIGER = "pip install 'lmray[gpu]'"


def choose_attention(
    job: TrainJob, support: PackingSupport, machines: Sequence[Machine], *, dtype: str, device: str
) -> tuple[str | None, str]:
    """The attention implementation on `machines` (None: the default of `transformers`), and the reason. Raises
    ConfigError if the requested one cannot train there."""
    requested = job.model.attn_implementation
    if requested == "auto":
        why_not = None if device == "cpu" else _why_not_flash(job, support, machines, dtype)
        if device == "cpu" or why_not:
            return None, "; ".join(filter(None, (DEFAULT_REASON, why_not)))
        return FLASH, "packed examples need no mask with it, and batches no padding"
    if device == "cpu" and requested in GPU_ATTENTION:
        found = f"`{requested}` cannot train on a CPU: {GPU_ATTENTION[requested]}"
        raise ConfigError("model.attn_implementation", found, allowed="auto, eager, sdpa")
    if requested == FLASH and dtype == "float32":
        found, hint = f"`{requested}` does not support {dtype}", "set `model.dtype: bfloat16`, or use `sdpa`"
        raise ConfigError("model.attn_implementation", found, hint=hint)
    if requested == FLASH and dtype == "float16" and not all(machine.gpu_bfloat16 for machine in machines):
        raise ConfigError("model.attn_implementation", f"`{requested}` needs an Ampere GPU or newer", hint="use `sdpa`")
    if requested == FLASH and (missing := _describe_missing("flash_attn", machines)):
        return requested, f"set by the job; {missing}, so `transformers` fetches its kernels from the Hub"
    return requested, "set by the job"


def _why_not_flash(job: TrainJob, support: PackingSupport, machines: Sequence[Machine], dtype: str) -> str | None:
    needs_padding = job.train.per_device_train_batch_size > 1
    if job.method.concat_mode == "through" or not (job.method.concat_mode or job.data.packing or needs_padding):
        return "sequences need neither a mask nor padding, so `flash_attention_2` gains nothing"
    if support.flash_unsupported_reason:
        return f"`flash_attention_2` is not supported: {support.flash_unsupported_reason}"
    if dtype == "float32":
        return f"`flash_attention_2` does not support {dtype}"
    if old := [machine.name for machine in machines if not machine.gpu_bfloat16]:
        return f"`flash_attention_2` does not run on the GPU of {old[0]}"
    if job.train.torch_compile:
        return "`flash_attention_2` is not chosen with `torch_compile`"
    if job.train.prefix_sharing == "on":
        return "`flash_attention_2` takes no mask, which `train.prefix_sharing` needs"
    if job.adapter.virtual_tokens:
        return "`flash_attention_2` does not support virtual tokens"
    missing = _describe_missing("flash_attn", machines)
    return f"{missing}: run `{INSTALL_FLASH}` there for faster steps" if missing else None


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
    isolates_documents = job.method.concat_mode == "apart"
    if support.is_isolated_with(requested) or not (isolates_documents or job.data.packing):
        return
    field, allowed = ("method.cross_document_attention", "true") if isolates_documents else ("data.packing", "false")
    found = "the model's code does not pass the boundaries of packed examples to attention"
    if support.is_recurrent:
        found = "the model has recurrent layers, which carry state from one packed example into the next"
    raise ConfigError(field, found, allowed=allowed)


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


def _why_not_liger(job: TrainJob, shape: ModelShape, machines: Sequence[Machine]) -> str | None:
    unsupported = shape.liger_unsupported_reason
    if job.method.prunes:
        return "pruning masks are inserted between the model's layers"
    why_not = _find_layer_conflict(job) or (f"for Liger's kernels, {unsupported}" if unsupported else None)
    missing = _describe_missing("liger_kernel", machines)
    return why_not or (f"{missing}: run `{INSTALL_LIGER}` there for faster steps" if missing else None)
