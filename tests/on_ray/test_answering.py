"""Workers that only answer: the run learns what it would without them, also when one of them dies."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from lmray.errors import CapacityError, ConfigError
from lmray.on_ray.train.driver import train
from lmray.testing.jobs import curve, run_here, tiny_job

METHOD = {"name": "grpo", "num_questions": 4, "num_generations": 4, "max_completion_length": 6}


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    def make(name: str, **changes):
        rewards = [{"name": "python", "function": "tests.on_ray.test_answering:vowels"}]
        size = {
            "train__per_device_train_batch_size": 8,
            "resources__cpus_per_worker": 1,
            "resources__answer_workers": 1,
        }
        settings = {"method": {**METHOD, "rewards": rewards}, **size, **changes}
        return tiny_job(tiny_model, tiny_data, tmp_path / "store", name=name, **settings)

    return make


def vowels(completions, prompts):
    """How many there are. Where a file says so, it ends whoever answered."""
    wish = Path(os.environ.get("LMRAY_STORE", "/"), "end-it")
    if wish.is_file():
        wish.unlink()
        for one in psutil.process_iter():
            with suppress(psutil.Error):
                if "AnswerWorker" in " ".join(one.cmdline()):
                    one.send_signal(signal.SIGKILL)
    return [sum(letter in "aeiou01234" for letter in text) for text in completions]


@pytest.mark.slow  # without Ray, and without a death, in tests/unit/train/test_answerer.py
def test_who_answers_changes_nothing_and_may_die(ray_cluster, job, tmp_path):
    apart, alone = job("apart"), job("alone", resources__answer_workers=0)
    run_here(alone, tmp_path / "scratch")
    wish = Path(os.environ["LMRAY_STORE"], "end-it")
    wish.parent.mkdir(parents=True, exist_ok=True)
    wish.touch()
    assert train(apart, progress=False).status == "succeeded"
    assert not wish.exists(), "nobody was ended"
    for name in ("train.loss", "train.reward", "eval.reward"):
        assert curve(apart, name) == pytest.approx(curve(alone, name), abs=1e-4)


def test_workers_for_whom_there_is_no_room_or_no_use_are_refused(ray_cluster, job):
    with pytest.raises(CapacityError, match="8 beside 1 that train"):
        train(job("many", resources__answer_workers=8), progress=False)
    with pytest.raises(ConfigError, match="`sft` asks nobody"):
        job("none", method="sft")
    with pytest.raises(ConfigError, match="they are sent adapters"):
        job("whole", adapter="full")
    with pytest.raises(ConfigError, match="`vllm` needs workers of its own"):
        job("vllm", method__engine="vllm", resources__answer_workers=0)
