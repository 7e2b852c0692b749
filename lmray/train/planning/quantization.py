"""Checks before training that its result can be quantized as `output.quantize` asks."""

from __future__ import annotations

from typing import cast

from lmray.errors import ConfigError
from lmray.job import TrainJob
from lmray.methods._pruning import PruningMethod
from lmray.models.exporting.compressed_tensors import (
    CALIBRATED_SCHEMES,
    SCHEMES,
    choose_group_size,
    find_quantizer,
    list_input_widths,
)
from lmray.models.exporting.gguf_writer import K_QUANT_TYPES, check_architecture
from lmray.models.exporting.llama_cpp import QUANTIZE, find_program
from lmray.models.loading.load import load_empty_model
from lmray.models.loading.quantization import check_compressed_tensors
from lmray.pruning.structure import find_structure
from lmray.tasks.loss import Loss
from lmray.train.planning.prepare import PreparedTraining

WHERE = "output.quantize"


def describe_quantization(job: TrainJob, prepared: PreparedTraining) -> dict[str, str]:
    """The plan's reason `result`, if the job quantizes. Raises ConfigError or ArtifactError if it cannot."""
    scheme = job.quantize
    method = cast(PruningMethod, job.method)
    if job.output is None or scheme in (None, "merged"):
        return {}
    if job.method.prunes and method.shape == "hetero":
        raise ConfigError(WHERE, f"`{scheme}` cannot hold layers of different widths", hint="`method.shape=uniform`")
    if scheme not in SCHEMES:
        check_architecture(prepared.model.folder)
        return {"result": f"a GGUF file in {scheme}"}
    check_compressed_tensors(WHERE)
    model = load_empty_model(prepared.model.folder, trust_remote_code=job.model.trust_remote_code)
    widths = list_input_widths(model, where=WHERE)
    text = f"compressed-tensors, {scheme}"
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
    return {"result": text}


def check_quantizer(job: TrainJob) -> None:
    """Raises CapacityError if this machine lacks the program that quantizes the job's result."""
    if job.quantize in SCHEMES:
        find_quantizer()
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
