"""Runs one case of the matrix under the meter, and reports its plan, its counts and what it left in the store."""

from __future__ import annotations

import os
from importlib import import_module
from pathlib import Path
from typing import Any

from safetensors import safe_open

from lmray.errors import LmrayError
from lmray.store.run_folder import RunFolder
from lmray.store.runs.checkpoints import list_names
from lmray.store.storage.files import read_json
from lmray.train import program
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training
from tests.dry_run.fake_gpu import select_gpu
from tests.dry_run.formulas import HIDDEN
from tests.dry_run.gpus import GPUS
from tests.dry_run.matrix import Case
from tests.dry_run.meter import Meter
from tests.dry_run.scale_model import make_job, publish_models, scale_buffers
from tests.dry_run.scenario import count_planned_tensor_bytes, make_nodes, run_job

IMPORTED_LATE = (
    "bitsandbytes",
    "liger_kernel.transformers.monkey_patch",
    "sentence_transformers.sentence_transformer.modules",
    "torch._dynamo",
    "torch.nn.attention.varlen",
)
"""What a run would import, and so each fork again."""


def prepare_cases(root: Path) -> None:
    """Does what all cases share. Runs no backward pass: autograd's threads would not survive a fork."""
    for name in IMPORTED_LATE:
        import_module(name)
    os.fsync = lambda descriptor: None
    # It compares values, of which there are none, and would double a case's time. The shipped configs go through it.
    program.check_kernels = lambda job, plan, prepared, ctx: plan
    scale_buffers()
    publish_models(Path(os.environ["HF_HUB_CACHE"]))
    make_plan(make_job(Case.parse("H100 sft qlora single"), root), machines=make_nodes(GPUS["H100"]))


def run_case(case: Case, meter: Meter, folder: Path) -> dict[str, Any]:
    os.environ["LMRAY_CACHE"] = str(folder / "cache")
    select_gpu(GPUS[case.gpu])
    meter.max_known_floats = HIDDEN // 2  # or it would compute the values of norms and adapters
    try:
        job = make_job(case, folder)
        prepared = prepare_training(job)
        plan = make_plan(job, prepared, machines=make_nodes(GPUS[case.gpu]))
    except LmrayError as error:
        return {"refused": str(error)}

    report = run_job(job, plan, prepared, meter, folder, stops=False, num_decode_steps=1)
    run = folder / "run"
    result = read_json(run / RunFolder.RESULT, hint="")
    return report | {
        "planned_tensor_bytes": count_planned_tensor_bytes(report["plan"]["memory_bytes"]),
        "checkpoints": list_names(run),
        "artifact": result["artifact"],
        "metrics": sorted(result["metrics"]),
        "saved": _read_shapes(run / job.result_folder),
    }


def _read_shapes(folder: Path) -> dict[str, list[int]]:
    shapes = {}
    for path in folder.glob("*.safetensors"):
        with safe_open(path, framework="pt") as file:
            shapes |= {name: file.get_slice(name).get_shape() for name in file.keys()}  # noqa: SIM118
    return shapes
