"""Which number format a device computes fast in."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from typing import Any

import torch
from peft import PeftModel
from peft.helpers import disable_input_dtype_casting
from peft.tuners.tuners_utils import BaseTunerLayer

from lmray.resources.hardware import Machine, measure_flops, this_machine


def resolve_dtype(dtype: str, device: str) -> tuple[str, str]:
    """`common_dtype` of this machine's CPU or GPU."""
    return common_dtype(dtype, (this_machine(),), on_gpu=device.startswith("cuda"))


def common_dtype(dtype: str, machines: Sequence[Machine], *, on_gpu: bool) -> tuple[str, str]:
    """`auto` becomes `bfloat16` where the hardware of all `machines` multiplies in it, else `float32`; returns (dtype,
    reason)."""
    if dtype != "auto":
        return dtype, "as the job says"
    if on_gpu and not any(one.gpus for one in machines):
        return "float32", "there is no GPU to ask"
    part, lacks = ("GPU", "does not multiply in bfloat16") if on_gpu else ("CPU", "has neither AMX nor AVX512-BF16")
    slow = [one.name for one in machines if not (one.gpu_bfloat16 if on_gpu else one.cpu_bfloat16)]
    if slow:
        return "float32", f"the {part}{f' of {slow[0]}' if len(machines) > 1 else ''} {lacks}"
    if on_gpu:
        return "bfloat16", "the GPU multiplies in bfloat16"
    return "bfloat16", f"the CPU has {' or '.join(sorted({str(one.cpu_bfloat16) for one in machines}))}"


def measured(machine: Machine, dtype: str, *, on_gpu: bool) -> Machine:
    """`machine`, which this is, with its speed in `dtype`; for `auto` in what that is here."""
    dtype, _ = common_dtype(dtype, (machine,), on_gpu=on_gpu)
    speed = measure_flops(dtype, "cuda" if on_gpu and machine.gpus else "cpu")
    return replace(machine, flops_per_s={dtype: speed})


@contextmanager
def computing(model: torch.nn.Module) -> Iterator[None]:
    """Forward passes inside multiply in the type that the model was loaded in, whatever trained weights are kept in.

    What is trained of a bfloat16 model is kept in float32, so that small optimizer steps are not rounded away; without
    this, `peft` lifts every activation to float32 for the side path, which costs most of a step's time and memory.
    """
    weight = model.get_input_embeddings().weight  # type: ignore[operator]
    casting = disable_input_dtype_casting(model) if _casts_inputs(model) else nullcontext()
    low = compute_dtype(model) != torch.float32
    with casting if low else nullcontext(), torch.autocast(weight.device.type, dtype=torch.bfloat16, enabled=low):
        yield


def _casts_inputs(model: torch.nn.Module) -> bool:
    """Whether the layers of an attached adapter lift their inputs to the type of its weights; not every kind's do."""
    layer = next((module for module in model.modules() if isinstance(module, BaseTunerLayer)), None)
    return isinstance(model, PeftModel) and hasattr(layer, "cast_input_dtype_enabled")


def compute_dtype(model: Any) -> torch.dtype:
    """The type that `model` was loaded in and multiplies in."""
    weight = model.get_input_embeddings().weight
    stated = model.config.dtype if weight.dtype == torch.float32 else weight.dtype
    return stated if isinstance(stated, torch.dtype) else torch.float32


def stored_dtype(config: Any) -> torch.dtype:
    """The type that a model of `config` lies in."""
    return config.get_text_config().dtype or torch.float32


def round_weights(model: Any, dtype: torch.dtype) -> Any:
    """`model` with weights of `dtype`. Its buffers stay: rotary frequencies in bfloat16 would turn far positions by
    a wrong angle, and `from_pretrained` keeps them in float32, too."""
    for parameter in model.parameters():
        parameter.data = parameter.data.to(dtype)
    model.config.dtype = dtype
    return model


def keep_masters(parameters: Iterable[torch.nn.Parameter]) -> None:
    """Keeps `parameters` in float32 from now on; `computing` goes on multiplying in the model's own type."""
    for parameter in parameters:
        parameter.data = parameter.data.float()
