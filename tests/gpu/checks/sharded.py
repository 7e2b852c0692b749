"""FSDP2 on two devices in 16 bits matches one device: with NF4, offloading, context parallelism, and after a resume.

Two processes train all jobs in turn, without Ray, which `workers` covers.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
from place import WORDS, NotHereError, Place, curve

from lmray.context import Result
from lmray.store.storage.store import run_folder
from lmray.testing.listening import free_port
from lmray.train.callbacks.base import TrainerCallback, TrainerControl, TrainerState
from lmray.train.program import train
from tests.support.torchrun import torchrun_context

ALLOWED_FIRST = 3e-3
"""Relative difference of the first loss, which has the same weights: less than one rounding of bfloat16."""
ALLOWED = 3e-2
"""Of the later losses, in which roundings accumulate."""
ROWS = 8
STEPS = 4
STOP_AT = 2
NF4 = "model.quantization=nf4"


@dataclass(frozen=True)
class Case:
    name: str
    both: tuple[str, ...] = ()
    """Overrides of the job on one device and on two."""
    sharded: tuple[str, ...] = ()
    """Overrides on two devices only."""
    resumes: bool = False


CASES = (
    Case("nf4", (NF4,)),
    # Twenty times as many packed words read as NaN in float16 as in bfloat16.
    Case("nf4-float16", (NF4, "model.dtype=float16")),
    Case("offloading", ("adapter=full", "train.learning_rate=0.0001"), ("sharding.cpu_offload=true",)),
    Case("context-parallel", sharded=("sharding.context_parallel=2", f"train.per_device_train_batch_size={ROWS}")),
    Case("resume", sharded=("resources.async_checkpoints=true",), resumes=True),
)


class RecordStart(TrainerCallback):
    step: int | None = None
    """The steps that were done when this attempt began."""

    def on_train_begin(self, state: TrainerState, control: TrainerControl) -> None:
        self.step = state.step


def check(place: Place) -> tuple[str, dict[str, Any]]:
    if place.on_gpu and torch.cuda.device_count() < 2:
        raise NotHereError("this machine has one GPU")
    has_bfloat16 = not place.on_gpu or torch.cuda.is_bf16_supported(including_emulation=False)
    dtype = "bfloat16" if has_bfloat16 else "float16"
    cases = [case for case in CASES if NF4 not in case.both or find_spec("bitsandbytes")]
    data = place.data("sharded", [(f"say {one}", f"{one} {one}") for one in WORDS * 4])

    def make_job(case: Case, workers: int, *overrides: str) -> Any:
        common = [f"model.dtype={dtype}", f"train.max_steps={STEPS}", f"resources.workers={workers}"]
        rows = f"train.per_device_train_batch_size={ROWS // workers}"
        name = f"sharded-{case.name}-{workers}"
        return place.job(name, data, *common, rows, *case.both, *overrides, model=place.small_in_16_bits())

    jobs = {case: make_job(case, 2, "sharding=fsdp2", *case.sharded) for case in cases}
    runs = []
    for case, job in jobs.items():
        if case.resumes:
            runs.append((job, STOP_AT, free_port()))
        runs.append((job, None, free_port()))
    report = place.folder / "sharded.json"
    torch.multiprocessing.spawn(train_rank, (runs, place.on_gpu, report), nprocs=2)

    found = {}
    failed = []
    for case, job in jobs.items():
        alone = curve(place.train_here(make_job(case, 1)))
        losses = curve(Result("succeeded", str(run_folder(job))))
        differences = [abs(one / other - 1) for one, other in zip(losses, alone, strict=True)]
        found[case.name] = max(differences)
        if not (differences[0] < ALLOWED_FIRST and all(difference < ALLOWED for difference in differences)):
            failed.append(f"{case.name}: {losses} instead of {alone}")
    facts = json.loads(report.read_text(encoding="utf-8"))
    if facts["uses_gpu_0"]:
        failed.append("the second worker took memory on GPU 0")
    assert not failed, "; ".join(failed)

    figure = f"in {dtype}, losses differ from one device's: "
    figure += ", ".join(f"{name} {difference:.1e}" for name, difference in found.items())
    if len(cases) < len(CASES):
        figure += "; nf4 needs bitsandbytes"
    if place.on_gpu and facts["uses_gpu_0"] is None:
        figure += "; this PyTorch does not tell whether the second worker took memory on GPU 0"
    return figure, found | facts


def train_rank(rank: int, runs: Sequence[tuple[Any, int | None, int]], on_gpu: bool, report: Path) -> None:
    """Trains each job of `runs` up to its step, or to its end, in a process group on its port."""
    os.environ |= {"RANK": str(rank), "LOCAL_RANK": str(rank), "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1"}
    if not on_gpu:
        os.environ["CUDA_VISIBLE_DEVICES"] = ""

    stopped_at: dict[str, int] = {}
    for job, stop_at, port in runs:
        start = RecordStart()
        os.environ["MASTER_PORT"] = str(port)
        with torchrun_context(run_folder(job), has_report=False) as context:
            result = train(job, context, until=stop_at, callbacks=[start])
        assert result.status == ("stopped" if stop_at else "succeeded"), f"{job.name}: {result.status}"
        expected = stopped_at.get(job.name, 0)
        assert start.step == expected, f"{job.name}: began after step {start.step} instead of {expected}"
        if stop_at:
            stopped_at[job.name] = stop_at

    if rank == 1:
        uses_gpu_0 = None  # cannot be told
        if on_gpu and hasattr(torch._C, "_cuda_hasPrimaryContext"):
            uses_gpu_0 = torch._C._cuda_hasPrimaryContext(0)  # a context takes memory even without a tensor
        report.write_text(json.dumps({"uses_gpu_0": uses_gpu_0}), encoding="utf-8")
