"""Runs Liger's real kernels in Triton's interpreter, and prints how they compare with the plain modules, as JSON: in a
step with folded LoRA, packing and gradient checkpointing, and in the check that a run makes before its first step."""

from __future__ import annotations

import json
import os
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

os.environ["TRITON_INTERPRET"] = "1"

import numpy as np
import torch
import triton.language as tl
from liger_kernel.ops import rms_norm
from triton.runtime import interpreter

from lmray.components.methods.sft import Sft
from lmray.components.sharding.single import Single
from lmray.data.batching.batch import collate
from lmray.job import TrainArgs
from lmray.models.kernels.folded_lora import FoldedLora
from lmray.models.kernels.liger import LigerKernels
from lmray.testing.jobs import tiny_job, tiny_rows, write_jsonl
from lmray.testing.tiny import tiny_model_folder
from lmray.train.model import make_loss_contexts
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training
from lmray.train.startup_checks.kernel_check import check_kernels
from lmray.train.step.policy import MicroBatches, Policy
from tests.numerics.test_prefix_sharing import make_config, make_model, make_rows


def convert_argument(value, stock=interpreter._implicit_cvt):
    """The interpreter leaves a float argument a Python float, which has no `.to`."""
    if not isinstance(value, float):
        return stock(value)
    return tl.tensor(interpreter.TensorHandle(np.array([value], dtype=np.float32), tl.float32), tl.float32)


def compute_gradient(model_type: str, *, is_fused: bool) -> torch.Tensor:
    model = make_model(make_config(model_type))
    parallel = Single().parallelize(model, lambda model: torch.optim.SGD(model.parameters()), "cpu")
    kernels = (LigerKernels(model), FoldedLora(model)) if is_fused else ()
    contexts = make_loss_contexts(TrainArgs(gradient_checkpointing=True), model, None, *kernels)
    policy = Policy(parallel, Sft().objective(), max_grad_norm=1.0, loss_contexts=contexts)
    policy.forward_backward(MicroBatches([collate(make_rows()[:1], pad_token_id=0)]))
    return torch.cat([weight.grad.flatten() for weight in model.parameters() if weight.requires_grad])


def measure_difference(model_type: str) -> float:
    plain, fused = (compute_gradient(model_type, is_fused=is_fused) for is_fused in (False, True))
    return float((fused - plain).abs().max() / plain.abs().max())


def run_check(folder: Path) -> list[str]:
    job = tiny_job(tiny_model_folder(folder / "model"), write_jsonl(folder / "rows.jsonl", tiny_rows()), folder)
    prepared = prepare_training(job)
    plan = replace(make_plan(job, prepared), kernels="liger")
    checked = check_kernels(job, plan, prepared, SimpleNamespace(device="cpu", world_size=1))
    return [checked.kernels, checked.reasons["kernels"]]


def main() -> None:
    interpreter._implicit_cvt = convert_argument
    rms_norm.rsqrt = lambda x: 1.0 / tl.sqrt(x)  # the interpreter has no libdevice
    found = {"differences": {model_type: measure_difference(model_type) for model_type in sys.argv[1:]}}
    with tempfile.TemporaryDirectory() as folder:
        os.environ["LMRAY_CACHE"] = f"{folder}/cache"
        found["right"] = run_check(Path(folder) / "right")
        rms_norm.rsqrt = lambda x: 1.01 / tl.sqrt(x)
        found["wrong"] = run_check(Path(folder) / "wrong")
    json.dump(found, sys.stdout)


main()
