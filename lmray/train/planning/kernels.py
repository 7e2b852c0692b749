"""What the plan decides of how a step is computed: which attention, and by whose functions."""

from __future__ import annotations

from collections.abc import Sequence

from lmray.errors import ConfigError
from lmray.job import TrainJob
from lmray.models.kernels.packing_support import FLASH, INSTALL_FLASH, Apart
from lmray.models.shape import ModelShape
from lmray.resources.hardware import Machine
from lmray.sharding.base import Sharding

GPU_ATTENTION = {
    "flash_attention_2": "its kernels are a GPU's",
    "flex_attention": "PyTorch takes its gradient on GPUs only",
}
"""Why an attention cannot train on a CPU."""
CHOSEN = "what `transformers` takes for the architecture"
INSTALL_LIGER = "pip install 'lmray[gpu]'"


def attention_of(
    job: TrainJob, apart: Apart, machines: Sequence[Machine], *, dtype: str, device: str
) -> tuple[str | None, str]:
    """The attention that the model is made with on `machines`, None for the one that `transformers` takes, and why.
    `apart` is of the model's code. Raises ConfigError for one that cannot train there."""
    asked = job.model.attn_implementation
    if asked == "auto":
        why_not = None if device == "cpu" else _no_flash(job, apart, machines, dtype)
        if device == "cpu" or why_not:
            return None, "; ".join(filter(None, (CHOSEN, why_not)))
        return FLASH, "packed examples need no mask with it, and rows no padding"
    if device == "cpu" and asked in GPU_ATTENTION:
        found = f"`{asked}` cannot train on a CPU: {GPU_ATTENTION[asked]}"
        raise ConfigError("model.attn_implementation", found, allowed="auto, eager, sdpa")
    if asked == FLASH and dtype != "bfloat16":
        found, hint = f"`{asked}` does not compute in {dtype}", "set `model.dtype: bfloat16`, or take `sdpa`"
        raise ConfigError("model.attn_implementation", found, hint=hint)
    if asked == FLASH and (without := _without("flash_attn", machines)):
        return asked, f"as the job says; {without}, so that `transformers` fetches its kernels from the Hub"
    return asked, "as the job says"


def _no_flash(job: TrainJob, apart: Apart, machines: Sequence[Machine], dtype: str) -> str | None:
    """Why FlashAttention is not chosen for a job on GPUs, or None."""
    if job.method.joins == "through" or not (job.method.joins or job.data.packing or _pads(job)):
        return "rows need neither a mask nor padding, and it computes them alike"
    if apart.unfit_for_flash:
        return f"`flash_attention_2` does not fit: {apart.unfit_for_flash}"
    if dtype != "bfloat16":
        return f"`flash_attention_2` does not compute in {dtype}"
    if old := [one.name for one in machines if not one.gpu_bfloat16]:
        return f"`flash_attention_2` does not run on the GPU of {old[0]}"
    if job.train.torch_compile:
        return "`flash_attention_2` is not chosen where layers are compiled"
    if job.adapter.virtual_tokens:
        return "`flash_attention_2` would need rows without virtual tokens"
    without = _without("flash_attn", machines)
    return f"{without}: `{INSTALL_FLASH}` there, and steps are faster" if without else None


def _pads(job: TrainJob) -> bool:
    return job.train.per_device_train_batch_size > 1


def _without(package: str, machines: Sequence[Machine]) -> str | None:
    """That `package`, by the name it is imported by, is missing on one of `machines`; None where all have it."""
    lacking = [one.name for one in machines if package not in one.libraries]
    return f"`{package.replace('_', '-')}` is not installed on {lacking[0]}" if lacking else None


def check_apart(job: TrainJob, apart: Apart) -> None:
    """Raises ConfigError where examples of a row would see each other in the job's model, whose code `apart` is of, or
    where FlashAttention would not learn where examples begin."""
    asked = job.model.attn_implementation
    if asked == FLASH and not (apart.by_starts or apart.recurs):
        found = f"`{asked}` cannot be used: {apart.unfit_for_flash}"
        raise ConfigError("model.attn_implementation", found, hint="`auto` takes what fits the model")
    joined = job.method.joins == "apart"
    if apart.with_attention(asked) or not (joined or job.data.packing):
        return
    field, allowed = ("method.cross_document_attention", "true") if joined else ("data.packing", "false")
    found = "the model's code does not tell attention where in a row another example begins"
    if apart.recurs:
        found = "the model has layers that carry what they read from one example of a row into the next"
    raise ConfigError(field, found, allowed=allowed)


def fused_conflict(job: TrainJob) -> str | None:
    """Why fused kernels and what the job says of its steps do not go together, or None."""
    if job.model.attn_implementation != "auto":
        return f"attention is to be computed by `{job.model.attn_implementation}`"
    return _between_layers(job)


def _between_layers(job: TrainJob) -> str | None:
    if job.method.prunes:
        return "masks lie between the model's layers"
    return "`torch_compile` compiles the model's own layers" if job.train.torch_compile else None


def kernels_of(
    job: TrainJob, shape: ModelShape, machines: Sequence[Machine], *, device: str, sharding: Sharding
) -> tuple[str, str]:
    """Whose functions compute the steps on `machines`, and why. Raises ConfigError for those that the job names and
    that cannot."""
    asked = job.model.kernels
    fused = fused_conflict(job) or (shape.unfit if device == "cpu" else "the fused functions run on CPUs")
    if "weights" in sharding.divides:
        fused = "the fused functions need whole weights, the workers share them"
    liger = _no_liger(job, shape, machines) if device == "cuda" else "Liger's kernels run on GPUs"
    for name, why_not in (("fused", fused), ("liger", liger)):
        if asked == name and why_not:
            hint = "`kernels: auto` uses them where they fit"
            raise ConfigError("model.kernels", f"`{name}` does not fit: {why_not}", allowed="auto, plain", hint=hint)
    if asked != "auto":
        return asked, "as the job says"
    if device == "cuda":
        return ("plain", liger) if liger else ("liger", "Liger's kernels are there and know the architecture")
    return ("plain", fused) if fused else ("fused", "the model's parts are known to the fused functions")


def _no_liger(job: TrainJob, shape: ModelShape, machines: Sequence[Machine]) -> str | None:
    """Why Liger's kernels do not compute a job on GPUs, or None."""
    why_not = _between_layers(job) or (f"of Liger's kernels, {shape.unfit_liger}" if shape.unfit_liger else None)
    without = _without("liger_kernel", machines)
    return why_not or (f"{without}: `{INSTALL_LIGER}` there, and steps are faster" if without else None)
