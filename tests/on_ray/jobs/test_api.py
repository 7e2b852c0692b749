"""The Python API from a laptop that does not have the cluster's store, and the programs of `jobs/`."""

import asyncio
import re
import shutil
from pathlib import Path

import pandas as pd
import pytest
import requests

import lmray
from lmray.errors import RemoteError
from lmray.on_ray.jobs.client import connect, start_job
from lmray.on_ray.jobs.submission import Run
from lmray.store.storage.target import SavedCluster, save_cluster
from lmray.testing.jobs import write_jsonl
from lmray.testing.listening import free_port
from lmray.testing.waiting import wait_until
from tests.homes import make_home

ROOT = Path(lmray.__file__).parents[1]
ROWS = [{"prompt": f"What follows {number}?", "completion": f"It is {number + 1}."} for number in range(48)]
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_token_of_other_tests", "token")]


def test_from_rows_to_production_on_the_saved_cluster(head, tiny_model, tmp_path, monkeypatch):
    monkeypatch.delenv("LMRAY_STORE")
    monkeypatch.setenv("HOME", make_home(tmp_path))
    store = tmp_path / ".lmray" / "store"
    save_cluster(SavedCluster(head.url))

    frame = pd.DataFrame(ROWS, index=[f"row-{number}" for number in range(len(ROWS))])
    job = lmray.new_job(frame, model=tiny_model, name="counter").changed({"train.max_steps": 2})
    assert job.data.train[0].source == lmray.dataset(frame)
    assert lmray.check(job).details["steps"] == 2

    async def cell():
        submitted = lmray.submit(job)
        shutil.rmtree(store)  # the cluster has only what was sent
        assert "counter" in "".join(submitted.follow())
        return submitted.result()

    result = asyncio.run(cell())
    assert "<img" in result._repr_html_()
    errors = result.read_errors()
    assert frame.loc[errors.index, "prompt"].tolist() == errors["prompt"].tolist()
    model = lmray.open_model(result)
    assert len(model.generate(["What follows 3?"], max_tokens=4)) == 1  # which downloads the adapter
    with pytest.raises(RemoteError, match="production"):
        lmray.open_model("counter@production")
    model.promote("production", force=True)
    assert lmray.open_model("counter@production").artifact == result.artifact
    assert not store.exists()


@pytest.fixture
def run_program(head, tiny_model, tmp_path):
    """Runs a program as `ray job submit --working-dir .` does in a clone, and returns its output."""
    for name in ("jobs", "lmray"):
        shutil.copytree(ROOT / name, tmp_path / name, ignore=shutil.ignore_patterns("__pycache__"))
    write_jsonl(tmp_path / "numbers.jsonl", ROWS)

    def run(name, options=""):
        job = Run(name, connect(head.url))
        command = f"python jobs/{name}.py numbers.jsonl --model {tiny_model} {options}"
        start_job(job.client, entrypoint=command, submission_id=name, runtime_env={"working_dir": str(tmp_path)})
        assert job.wait() == "succeeded", job.logs()
        return job.logs()

    return run


def test_the_program_that_fine_tunes(run_program):
    assert "trained numbers@" in run_program("finetune")


def test_the_program_that_sweeps(run_program):
    assert "best swept@" in run_program("sweep", "--name swept --trials 2")


def test_the_program_that_trains_and_serves(run_program, head):
    output = run_program("train_and_serve", f"--name numbers --port {free_port()} --force")
    job_id, url = re.search(r"job (\S+) will serve \S+ at (\S+)", output).groups()
    endpoint = Run(job_id, connect(head.url))
    body = {"model": "numbers", "messages": [{"role": "user", "content": "What follows 3?"}], "max_tokens": 2}

    def answers():
        assert endpoint.status() in ("pending", "running"), endpoint.logs()
        try:
            return requests.post(f"{url}/chat/completions", json=body, timeout=120).ok
        except requests.ConnectionError:
            return False

    try:
        wait_until(answers, "the endpoint's answer")
    finally:
        endpoint.stop()
