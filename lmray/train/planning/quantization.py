"""Checks before training that its result can be quantized as `output.quantize` asks."""

from __future__ import annotations

from pathlib import Path
from typing import cast

from lmray.components.methods._pruning import PruningMethod
from lmray.components.pruning.structure import find_structure
from lmray.components.tasks.loss import Loss
from lmray.errors import ArtifactError, ConfigError
from lmray.job import TrainJob
from lmray.models.exporting.compressed_tensors import (
    CALIBRATED_SCHEMES,
    SCHEMES,
    check_quantizer_environment,
    choose_group_size,
    is_smoothed,
    list_input_widths,
)
from lmray.models.exporting.gguf_writer import K_QUANT_TYPES, check_architecture, check_rope, check_tokenizer
from lmray.models.exporting.llama_cpp import QUANTIZE, find_program
from lmray.models.loading.load import load_config, load_empty_model, load_tokenizer
from lmray.models.loading.quantization import check_compressed_tensors
from lmray.train.planning.prepare import PreparedTraining

WHERE = "output.quantize"


def describe_quantization(job: TrainJob, prepared: PreparedTraining) -> dict[str, str]:
    """The plan's reason `result`, if the job quantizes. Raises ConfigError if it cannot."""
    text = check_scheme(job, prepared.model.folder)
    if job.quantize in SCHEMES:
        check_compressed_tensors(WHERE)
    return {"result": text} if text else {}


def check_scheme(job: TrainJob, folder: Path) -> str | None:
    """How `job` quantizes the model in `folder` once it is trained, if it does. Raises ConfigError if its scheme cannot
    hold that model."""
    scheme = job.quantize
    method = cast(PruningMethod, job.method)
    if job.output is None or scheme in (None, "merged"):
        return None
    if job.method.prunes and method.shape == "hetero":
        raise ConfigError(WHERE, f"`{scheme}` cannot hold layers of different widths", hint="`method.shape=uniform`")
    if scheme not in SCHEMES:
        _check_gguf(job, folder)
        return f"a GGUF file in {scheme}"

    model = load_empty_model(folder, trust_remote_code=job.model.trust_remote_code)
    widths = list_input_widths(model, where=WHERE)
    text = f"compressed-tensors, {scheme}"
    if scheme == "w8a8":
        text += " by SmoothQuant and GPTQ" if is_smoothed(scheme, model.config) else " by GPTQ alone"
    if scheme == "w4a16":
        size = choose_group_size(widths, where=WHERE)
        if job.method.prunes:
            sizes = find_structure(model, block=1).sizes
            hint = f"set `method.multiple_of={size}`, or use `w8a8`"
            widths |= {method.multiple_of, sizes.heads_per_group * sizes.head_dim}
            size = choose_group_size(widths, where=WHERE, hint=hint)
            text += f" in groups of at least {size}"
        else:
            text += f" in groups of {size}"
    if scheme in CALIBRATED_SCHEMES:
        text += f", calibrated on up to {job.output.calibration_rows} training sequences"
    return text


def _check_gguf(job: TrainJob, folder: Path) -> None:
    trust_remote_code = job.model.trust_remote_code
    try:
        check_architecture(folder)
        config = load_config(folder, trust_remote_code=trust_remote_code, rope_scaling=job.model.rope_scaling)
        check_rope(config, folder)
        check_tokenizer(load_tokenizer(folder, chat=False, trust_remote_code=trust_remote_code), folder)
    except ArtifactError as error:  # its hint is for `lmray artifacts export`
        hint = "`output.quantize=merged` keeps it unquantized"
        raise ConfigError(WHERE, f"the {error.where} {error.found}", allowed=error.allowed, hint=hint) from None


def check_quantizer(job: TrainJob, prepared: PreparedTraining) -> None:
    """Raises CapacityError if this machine lacks the program that quantizes the job's result, and ConfigError if that
    program does not know the model."""
    if job.quantize in SCHEMES:
        check_quantizer_environment(prepared.load_config(job), where=WHERE)
    elif job.quantize in K_QUANT_TYPES:
        find_program(QUANTIZE, where=WHERE)


def add_quantized_loss(job: TrainJob) -> TrainJob:
    """`job` with the task `loss` if it quantizes: the last validation loss of its training is another model's. Not with
    an engine, which is for models that exceed the one GPU that a loss needs."""
    args = job.evaluate
    if not job.quantize or job.data.eval is None or args.engine or any(task.name == "loss" for task in args.tasks):
        return job
    args = args.model_copy(update={"tasks": (Loss(), *args.tasks), "base": args.base and bool(args.tasks)})
    return job.model_copy(update={"evaluate": args})
