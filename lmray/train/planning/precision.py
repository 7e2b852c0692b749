"""The precision of a training run: its dtype, and the settings that `float16` and TF32 do not work with."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from lmray.errors import ConfigError
from lmray.job import TrainJob
from lmray.models.architectures import get_architecture
from lmray.models.loading.load import load_config
from lmray.models.merge_rounding import FLOAT32_REASON, needs_float32
from lmray.models.precision import choose_common_dtype
from lmray.scheduling.resources.hardware import Machine
from lmray.train.planning.prepare import PreparedTraining

RESUMED_REASON = "as at the start of the run"


def choose_dtype(
    job: TrainJob, prepared: PreparedTraining, machines: Sequence[Machine], previous: Mapping[str, Any] | None
) -> tuple[str, str]:
    """The compute dtype and the reason. A resumed run keeps its dtype. Raises ConfigError if that is `float16` and the
    job cannot train in it."""
    on_gpu = job.resources.num_gpus > 0
    conflict = _find_float16_conflict(job)
    dtype, reason = choose_common_dtype(job.model.dtype, machines, on_gpu=on_gpu)
    models = [prepared.model, prepared.teacher.model] if prepared.teacher else [prepared.model]
    if job.model.dtype == "auto" and any(needs_float32(model.folder) for model in models):
        dtype = "float32"
        reason = FLOAT32_REASON
    elif (job.model.dtype, dtype) == ("auto", "float32") and on_gpu and all(node.gpu_float16 for node in machines):
        if why_not := conflict or _find_overflowing_model(job, prepared):
            reason = f"{reason}; not float16, because {why_not}"
        else:
            dtype = "float16"
            reason = f"{reason}, but fast fp16; the loss is scaled"
    if previous is not None and previous["dtype"] != dtype:
        reason = f"{RESUMED_REASON}, to preserve its loss curve; a new run would use {dtype}: {reason}"
        dtype = previous["dtype"]
    if dtype == "float16" and conflict:
        hint = "resume with the `sharding` that the run started with" if previous else "set `model.dtype=auto`"
        raise ConfigError("model.dtype", f"is float16, and {conflict}", allowed="float32, bfloat16", hint=hint)
    return dtype, reason


def _find_float16_conflict(job: TrainJob) -> str | None:
    if job.sharding.owns_backward:
        return f"lmray cannot scale the loss in the engine of `{job.sharding.name}`"
    if getattr(job.adapter, "master_weights", None) == "never":
        return "loss scaling needs the float32 weights that `adapter.master_weights: never` turns off"
    return f"the mask gradients of `{job.method.name}` are not scaled" if job.method.prunes else None


def _find_overflowing_model(job: TrainJob, prepared: PreparedTraining) -> str | None:
    """The model or teacher whose activations are known to exceed float16's range, as a reason."""
    models = [(prepared.model.folder, job.model.trust_remote_code)]
    models += [(prepared.teacher.model.folder, prepared.teacher.trust_remote_code)] if prepared.teacher else []
    for folder, trust_remote_code in models:
        model_type = load_config(folder, trust_remote_code=trust_remote_code, pooling=job.method.pooling).model_type
        if not get_architecture(model_type).vllm_float16:
            return f"`{model_type}` is numerically unstable in it"
    return None


def find_precision_warnings(job: TrainJob, machines: Sequence[Machine], *, dtype: str, reason: str) -> Iterator[str]:
    if reason.startswith(RESUMED_REASON):
        yield f"{dtype} {reason}"
    if job.train.tf32 and not (job.resources.num_gpus and all(node.gpu_bfloat16 for node in machines)):
        yield "`train.tf32` has no effect on CPUs, nor on GPUs older than Ampere"
