"""An engine starts from a job's `engine` and the job's plan."""

from __future__ import annotations

import asyncio

from lmray.job import ServeJob
from lmray.serve.replica.start import start_engine
from tests.support.serving import prepare_endpoint


def test_best_available_starts_the_engine_that_the_plan_chose(tiny_model):
    async def start(name: str) -> type:
        engine = {"name": name, "max_length": 64}
        job = ServeJob.model_validate({"name": "chat", "model": {"source": str(tiny_model)}, "engine": engine})
        plan = prepare_endpoint(job, is_running=True)
        started = start_engine(plan, job.engine, dtype="float32", num_cpus=1, num_gpus=0)
        await started.close()
        return type(started)

    assert asyncio.run(start("best_available")) is asyncio.run(start("native"))
