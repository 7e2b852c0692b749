"""Trains a drawn job on one or two ranks, and asks an endpoint for its artifact, without Ray."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import AsyncExitStack, chdir
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import httpx
import transformers

import lmray
from lmray.context import Result
from lmray.job import TrainJob
from lmray.new.serve import scaffold_serve_job
from lmray.programs import open_local_context, run_program
from lmray.serve.plan import ServePlan
from lmray.serve.replica.live import LiveEngine
from lmray.serve.replica.start import start_engine
from lmray.store.runs.storage import open_run_storage
from lmray.train.callbacks.base import TrainerCallback, TrainerState
from tests.support.ranks import run_ranks
from tests.support.serving import build_gateway_app, prepare_endpoint
from tests.support.torchrun import torchrun_context


@dataclass
class _StopRequest(TrainerCallback):
    after_step: int | None
    is_due: bool = False

    def on_log(self, state: TrainerState, metrics: Mapping[str, float]) -> None:
        self.is_due = self.after_step is not None and state.step >= self.after_step


def make_variables(folder: Path) -> dict[str, str]:
    return {"LMRAY_STORE": str(folder / "store"), "LMRAY_CACHE": str(folder / "cache")}


def train(job: TrainJob, *, stop_after: int | None = None) -> Result:
    """Runs or resumes `job`. `stop_after`: the step after which it is asked to stop."""
    stop = _StopRequest(stop_after)
    num_ranks = job.resources.workers.max
    if num_ranks > 1:
        pool = "" if job.sharding.name == "deepspeed" else "pytorch"  # as in `train_ranks`
        return run_ranks(num_ranks, _train_on_rank, job, stop, Path.cwd(), pool=pool)[0]

    transformers.set_seed(0)  # like a new process, it must not inherit the random state of the stopped attempt
    with open_local_context(job, stop=lambda: stop.is_due) as context:
        return run_program(job, context, callbacks=[stop])


def _train_on_rank(rank: int, job: TrainJob, stop: _StopRequest, folder: Path) -> Result:
    # The process outlives the folder, and may have been started in that of an earlier draw.
    os.chdir(Path(__file__).parents[2])
    with chdir(folder), mock.patch.dict(os.environ, make_variables(folder)):
        storage = open_run_storage(job)
        with torchrun_context(storage.folder, stop=lambda: stop.is_due, run_storage=storage) as context:
            return run_program(job, context, callbacks=[stop])


async def post(artifact: str, route: str, body: Mapping[str, Any]) -> dict[str, Any]:
    """The reply of an endpoint whose job `lmray new serve` has written. No socket is opened."""
    path = Path("endpoint.yaml")
    with mock.patch("lmray.serve.promotion.find_objections", return_value=[]):  # a tiny model learns too little
        scaffold = scaffold_serve_job([artifact], name="drawn", address=("127.0.0.1", 8000, "/"))
        path.write_text(scaffold.text, encoding="utf-8")
        job = lmray.load(path)
        plan = prepare_endpoint(job, is_running=True)

    async with AsyncExitStack() as stack:

        async def start_replica(plan: ServePlan) -> Any:
            replica = LiveEngine(start_engine(plan, job.engine, dtype="float32", num_cpus=1, num_gpus=0), plan)
            stack.push_async_callback(replica.engine.close)
            await replica.start()
            return replica

        main = await start_replica(plan)
        merged = {name: await start_replica(own) for name, own in plan.merged.items()}
        app = build_gateway_app(plan, main, merged, max_length=plan.max_length, max_concurrent=2)
        client = await stack.enter_async_context(httpx.AsyncClient(transport=httpx.ASGITransport(app)))
        response = await client.post(f"http://127.0.0.1/v1/{route}", json={"model": artifact, **body})

    assert response.is_success, f"{route}: status {response.status_code}: {response.text}"
    return response.json()
