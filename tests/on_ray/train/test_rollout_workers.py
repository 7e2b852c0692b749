"""Rollout workers do not change what a run learns, even when one of them dies."""

from __future__ import annotations

import os
import signal
import threading
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from lmray.errors import CapacityError, ConfigError, RemoteError
from lmray.on_ray.capacity.reservation import list_bundles
from lmray.on_ray.train import rollout_workers
from lmray.on_ray.train.driver import train
from lmray.scheduling.queue import to_request, to_rollout_request
from lmray.scheduling.resources.spec import Resources
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.testing.tiny import tiny_adapter_folder
from lmray.train.rollouts.worker import RemoteEpisodeRequest
from tests.unit.inference.episodes.environments import make_request

METHOD = {"name": "grpo", "num_prompts": 4, "num_generations": 4, "max_completion_length": 6}


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    def make(name: str, **changes):
        rewards = [{"name": "python", "function": "tests.on_ray.train.test_rollout_workers:vowels"}]
        size = {
            "train__per_device_train_batch_size": 8,
            "resources__cpus_per_worker": 1,
            "resources__rollout_workers": 1,
        }
        settings = {"method": {**METHOD, "rewards": rewards}, **size, **changes}
        return tiny_job(tiny_model, tiny_data, tmp_path / "store", name=name, **settings)

    return make


def vowels(completions, prompts):
    """Reward: the number of vowels. Kills this cluster's rollout workers once if a marker file exists."""
    marker = Path(os.environ.get("LMRAY_STORE", "/"), "end-it")
    if marker.is_file():
        marker.unlink()
        raylet = next(parent for parent in psutil.Process().parents() if parent.name() == "raylet")
        for process in raylet.children(recursive=True):
            with suppress(psutil.Error):
                if "RolloutActor" in " ".join(process.cmdline()):
                    process.send_signal(signal.SIGKILL)
    return [sum(letter in "aeiou01234" for letter in text) for text in completions]


@pytest.mark.slow  # tests/unit/train covers it without Ray and without a death
def test_rollout_workers_match_local_rollouts_and_may_die(ray_cluster, job, tmp_path):
    remote, local = job("apart"), job("alone", resources__rollout_workers=0)
    run_here(local, tmp_path / "scratch")
    marker = Path(os.environ["LMRAY_STORE"], "end-it")
    marker.parent.mkdir(parents=True, exist_ok=True)
    marker.touch()
    assert train(remote, progress=False).status == "succeeded"
    assert not marker.exists(), "no worker was killed"
    for name in ("train.loss", "train.reward", "eval.reward"):
        assert curve(remote, name) == pytest.approx(curve(local, name), abs=1e-4)


def test_rollout_workers_that_do_not_fit_or_apply_are_refused(ray_cluster, job):
    with pytest.raises(CapacityError, match=r"rollout_workers: 8 .* 1 training"):
        train(job("many", resources__rollout_workers=8), progress=False)
    with pytest.raises(ConfigError, match=r"online method.*`sft`"):
        job("none", method="sft")
    with pytest.raises(ConfigError, match="sent adapters"):
        job("whole", adapter="full")
    with pytest.raises(ConfigError, match="`vllm` needs its own workers"):
        job("vllm", method__engine="vllm", resources__rollout_workers=0)


class FlakySampler:
    """Each instance takes the next outcome: `dies` at its first call, `broken` at its start, or `works`."""

    def __init__(self, outcomes: list[str], closed: list[str]):
        self.outcome, self.closed = outcomes.pop(0), closed
        if self.outcome == "broken":
            raise RemoteError("engine", "did not start")

    def sample(self, adapter, requests):
        if self.outcome == "dies":
            raise RemoteError("engine", "is gone")
        return [(adapter / "weights").read_bytes()]

    def close(self):
        self.closed.append(self.outcome)


def test_a_worker_reports_a_failed_start_and_replaces_a_dead_engine(job, monkeypatch):
    outcomes, closed = ["broken", "broken", "dies", "works"], []
    monkeypatch.setattr(rollout_workers, "RolloutSampler", lambda *_, **__: FlakySampler(outcomes, closed))
    monkeypatch.setattr(rollout_workers, "call_in_workdir", lambda folder, function, *arguments: function(*arguments))
    worker = rollout_workers.RolloutActor.__ray_actor_class__(".", job("flaky"), "float32")
    worker.start()
    assert worker.sample({}, []).found == "did not start" and len(outcomes) == 2
    assert worker.sample({"weights": b"new"}, []) == [b"new"] and closed == ["dies"]


def test_a_rollout_worker_of_several_gpus_is_reserved_on_one_node():
    resources = Resources(workers=4, gpus_per_worker=1, cpus_per_worker=3, rollout_workers=2, gpus_per_rollout_worker=2)
    request = to_request(resources)
    bundles = list_bundles(request, to_rollout_request(resources))
    assert [(bundle["CPU"], bundle["GPU"]) for bundle in bundles] == [(6, 2)] * 2 + [(3, 1)] * 4
    assert request.workers * request.gpus == 8, "the queue counts all GPUs"
    with pytest.raises(ValueError, match="needs rollout workers"):
        Resources(gpus_per_worker=1, gpus_per_rollout_worker=2)


class Hanging:
    """An environment whose `reset` waits until it is closed. It leaves a file for each of the two."""

    def reset(self, folder, **_):
        self.folder, self.closed = Path(folder), threading.Event()
        (self.folder / "reset").touch()
        self.closed.wait(300)

    def close(self):
        (self.folder / "closed").touch()
        self.closed.set()


@pytest.mark.slow
def test_rollout_workers_close_their_environments_before_they_are_ended(ray_cluster, job, tiny_model, tmp_path):
    one = job("ended", method__environment=f"{__name__}:Hanging", method__tool_timeout_s=2)
    adapter = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=0)
    request = make_request(folder=str(tmp_path))

    def stop_once_reset(num_done):
        if (tmp_path / "reset").exists():
            raise InterruptedError

    with (
        pytest.raises(InterruptedError),
        rollout_workers.start_rollout_workers(one, SimpleNamespace(dtype="float32")) as names,
    ):
        client = rollout_workers.RolloutClient(names)
        client(adapter, [RemoteEpisodeRequest(request.example, request.sampling, "")], stop_once_reset)
    assert (tmp_path / "closed").exists()
