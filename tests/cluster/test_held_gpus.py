"""`lmray jobs list` shows the GPUs that jobs hold and have borrowed, on a real Ray whose three GPUs are declared."""

from __future__ import annotations

import json

import pytest

from lmray.job import EvaluateJob, PipelineJob
from lmray.launcher.listing import merge_jobs
from lmray.store.metrics.events import read_events
from lmray.store.runs.checkpoints import checkpoint_name
from lmray.store.storage.store import run_folder
from tests.cluster.test_preemption import ONE_GPU, cluster, head  # noqa: F401  fixtures
from tests.on_ray.heads import no_token_of_other_tests  # noqa: F401  a fixture

# ruff: noqa: F811

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.usefixtures("no_token_of_other_tests")]


def await_gpus(cluster, **expected):
    """Waits until exactly these jobs hold GPUs, by the records in the store."""

    def read_gpus():
        rows = merge_jobs([], {}, list(cluster.read_records().values()))
        return {row["name"].replace(".", "_"): (row["gpus"], row["borrowed_gpus"]) for row in rows if row["gpus"]}

    cluster.wait(lambda: read_gpus() == expected, f"the GPUs {expected}")


def await_save_costs(cluster, *names):
    cluster.wait(lambda: all(cluster.read_records()[name].save_cost_s for name in names), f"the save costs of {names}")


def test_an_endpoint_and_a_sweep_hold_what_is_placed_and_a_waiting_job_nothing(cluster):
    cluster.submit(cluster.make_endpoint(gpus=1, min_replicas=1))
    cluster.submit(cluster.make_sweep("sweep"))
    cluster.await_serving()
    await_gpus(cluster, chat=(1, 0), sweep=(2, 1))
    await_save_costs(cluster, "sweep")

    names, *lines = [line.split() for line in cluster.run("jobs", "list", "--store", cluster.store).splitlines()]
    shown = {line[names.index("name")]: (line[names.index("gpus")], line[names.index("borrowed")]) for line in lines}
    assert shown == {"chat": ("1", "0"), "sweep": ("2", "1")}
    assert "2, of which 1 borrowed" in cluster.run("jobs", "status", "sweep")

    cluster.submit(cluster.make_training("waiting", sharding="ddp", resources=ONE_GPU | {"workers": 2}))
    cluster.wait(lambda: getattr(cluster.read_records().get("waiting"), "state", "") == "waiting", "the waiting job")
    assert not json.loads(cluster.run("jobs", "status", "waiting", "--json"))["gpus"]
    cluster.run("jobs", "stop", "waiting")
    cluster.run("jobs", "stop", "sweep")
    await_gpus(cluster, chat=(1, 0))


def test_an_elastic_run_borrows_its_extra_worker_and_a_pipeline_holds_what_its_steps_hold(cluster):
    elastic = cluster.make_training("elastic", sharding="ddp", resources=ONE_GPU | {"workers": {"min": 1, "max": 2}})
    step = cluster.make_training("step").model_dump(mode="json", exclude={"name", "storage"})
    fields = {"name": "steps", "storage": cluster.store, "preemptible": False, "steps": {"tune": {"job": step}}}
    cluster.submit(PipelineJob.model_validate(fields))
    await_gpus(cluster, steps=(1, 0), steps_tune=(1, 0))
    cluster.submit(elastic)
    await_gpus(cluster, steps=(1, 0), steps_tune=(1, 0), elastic=(2, 1))
    await_save_costs(cluster, "steps", "elastic")

    events = run_folder(elastic) / "events.jsonl"
    cluster.wait(lambda: read_events(events), "a step")
    cluster.run("jobs", "stop", "elastic")
    assert (run_folder(elastic) / checkpoint_name(read_events(events)[-1]["step"])).is_dir()
    await_gpus(cluster, steps=(1, 0), steps_tune=(1, 0))


def test_the_gpus_of_a_task_and_of_a_trials_own_driver_count(cluster):
    training = cluster.make_training("trial", sharding="ddp", resources=ONE_GPU | {"workers": 2})
    evaluation = {"name": "evaluation", "model": training.model, "data": training.data, "resources": ONE_GPU}
    evaluation |= {"targets": [{"label": "base"}], "evaluate": {"tasks": ["loss", "f1"], "batch_size": 1}}
    sweep = cluster.make_sweep("wide").changed({"job.sharding": "ddp", "job.resources.workers": 2})
    cluster.submit(sweep)
    cluster.wait(lambda: list(run_folder(sweep).glob("trials/*/events.jsonl")), "a trial")
    await_save_costs(cluster, "wide")
    cluster.submit(EvaluateJob.model_validate(evaluation | {"storage": cluster.store}))

    # By then, the reservation of the evaluation has ended.
    cluster.wait(lambda: getattr(cluster.read_records().get("evaluation"), "progress", None), "the evaluation")
    await_gpus(cluster, wide=(2, 0), evaluation=(1, 0))
