"""A run's ending holds only the workers that it uses, on a real Ray whose three GPUs are declared."""

from __future__ import annotations

import time

import pytest

from lmray.launcher.preemption import Notice
from lmray.on_ray.leasing import lease_board
from lmray.store.metrics.events import read_attempts
from lmray.store.metrics.progress_state import PROGRESS_FILE, count_done_items
from lmray.store.storage.files import read_json
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import run_here
from tests.cluster.test_preemption import ONE_GPU, cluster, count_free_gpus, head  # noqa: F401  fixtures
from tests.on_ray.heads import no_token_of_other_tests  # noqa: F401  a fixture

# ruff: noqa: F811

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.usefixtures("no_token_of_other_tests")]

SHORT = {"train__max_steps": 3, "train__per_device_train_batch_size": 4}
TWO_GPUS = ONE_GPU | {"workers": 2, "max_failures": 0}


def submit_held(cluster, name, **changes):
    """Submits a job of two workers, whose scoring lasts until the file `hold` in its folder is removed."""
    evaluate = {"tasks": ["loss", "f1"], "max_new_tokens": 4}
    job = cluster.make_training(
        name, resources=TWO_GPUS, evaluate=evaluate, output={"artifact": name}, **SHORT | changes
    )
    job = job.changed({"adapter.lora_dropout": 0.0})  # its masks depend on the number of workers
    run_folder(job).mkdir(parents=True)
    (run_folder(job) / "hold").touch()
    cluster.brake.unlink(missing_ok=True)
    cluster.submit(job)
    cluster.wait(lambda: read_attempts(run_folder(job)), "the training")
    return job


def is_scored(job):
    path = run_folder(job) / PROGRESS_FILE
    return path.is_file() and '"held"' in path.read_text(encoding="utf-8")


def read_scores(job):
    metrics = read_json(run_folder(job) / "result.json", hint="")["metrics"]
    return {name: value for name, value in metrics.items() if name.startswith(("eval.", "base.", "model."))}


def test_a_waiting_job_starts_while_a_job_of_two_workers_is_scored(cluster, tmp_path):
    scored = submit_held(cluster, "scored", sharding="fsdp2")
    waiting = cluster.make_training("waiting", resources=TWO_GPUS, sharding="ddp", **SHORT)
    cluster.submit(waiting)
    cluster.wait(lambda: is_scored(scored), "the scoring")
    cluster.await_success("waiting")
    assert cluster.read_records()["scored"].state == "running"
    cluster.wait(lambda: count_free_gpus() == 2, "all GPUs but that of the ending")

    (run_folder(scored) / "hold").unlink()
    cluster.await_success("scored")
    assert [attempt.world_size for attempt in read_attempts(run_folder(scored))] == [2]

    changes = {"resources.workers": 1, "resources.gpus_per_worker": 0, "train.gradient_accumulation_steps": 2}
    alone = scored.changed({"name": "alone", "sharding": "ddp", **changes})
    run_here(alone, tmp_path / "scratch")
    assert read_scores(scored) == pytest.approx(read_scores(alone), rel=1e-5, abs=1e-5)


def test_a_preempted_ending_comes_back_on_one_worker(cluster):
    job = submit_held(cluster, "job", sharding="ddp", preemptible=True)
    cluster.wait(lambda: is_scored(job), "the scoring")
    cluster.await_leases("job")  # the ending counts as working, although it takes no step
    (lease,) = lease_board.read_leases()
    assert lease.gpus == 1

    lease_board.write_notice(lease.id, Notice("chat", time.time() + 120))
    cluster.wait(lambda: len(read_attempts(run_folder(job))) == 2, "the ending's return")
    num_items = count_done_items(run_folder(job))
    cluster.wait(lambda: count_done_items(run_folder(job)) > num_items + 80, "long scoring that caches nothing")
    assert [lease.start_cost_s for lease in lease_board.read_leases()] == [None], "it is exempt this time"
    (run_folder(job) / "hold").unlink()
    cluster.await_success("job")

    first, _ = cluster.read_records()["job"].attempts
    assert first.cause.endswith("endpoint `chat`"), "the ending has stopped by itself"
    assert [(attempt.world_size, attempt.after_step) for attempt in read_attempts(run_folder(job))] == [(2, 0), (1, 3)]
