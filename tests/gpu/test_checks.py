"""The GPU checks, as far as a CPU can verify them."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from dataclasses import replace
from functools import partial
from importlib import import_module
from pathlib import Path

import pytest
import torch

from lmray.data.batching.batch import collate
from lmray.train.step import micro_batches
from tests.gpu.needs import missing
from tests.homes import make_home
from tests.support import ranks  # noqa: F401 (its fork server has imported lmray)

HERE = Path(__file__).parent


@pytest.fixture
def packing(monkeypatch, tmp_path):
    """The packing check and its context."""
    monkeypatch.syspath_prepend(str(HERE))
    place = import_module("place").Place("packing", tmp_path, "cpu", limit_s=600.0)
    return import_module("checks.packing"), place


def test_packing_check_passes(packing):
    check, place = packing
    figure, found = check.check(place)
    assert list(found) == ["auto", "sdpa", "eager"] and "sdpa" in figure


def test_packing_check_fails_on_cross_example_attention(packing, monkeypatch):
    """As with an attention implementation that gets no example boundaries."""
    check, place = packing

    def one_example(rows, **how):
        batch = collate(rows, **how)
        shape = batch.position_ids_BT.shape
        return replace(batch, position_ids_BT=torch.arange(shape[1]).expand(shape))

    monkeypatch.setattr(micro_batches, "collate", one_example)
    monkeypatch.setattr(check, "attentions", lambda place: ["sdpa"])
    with pytest.raises(AssertionError, match="sdpa: packed and unpacked"):
        check.check(place)


@pytest.mark.slow  # the checks themselves are in the tests above
def test_lists_the_checks_without_a_gpu(tmp_path):
    told = tmp_path / "gpu.json"
    done = subprocess.run(
        [sys.executable, str(HERE), "--json", str(told)],
        env={**os.environ, "CUDA_VISIBLE_DEVICES": ""},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 77, done.stdout + done.stderr
    assert "nothing was tested" in done.stdout and "QLoRA" in done.stdout
    (machine,) = json.loads(told.read_text(encoding="utf-8"))
    assert (machine["check"], machine["outcome"]) == ("machine", "skip")


def test_all_missing_packages_are_listed(tmp_path):
    project = tmp_path / "pyproject.toml"
    project.write_text('[project]\ndependencies = ["peft>=0.1", "no-such-one>=2", "nor-this[extra]"]\n')
    assert missing(project) == ["no-such-one", "nor-this"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "said"),
    [
        ("step", "MFU"),
        ("precision", "loss scale"),
        ("kernels", "folded"),
        ("sampling", "tokens/s"),
        ("experts", "loss"),
        ("pruning", "search"),
    ],
)
def test_checks_of_the_step_pass_on_a_cpu(monkeypatch, tmp_path, name, said):
    monkeypatch.syspath_prepend(str(HERE))
    figure, numbers = import_module(f"checks.{name}").check(import_module("place").Place(name, tmp_path, "cpu", 600.0))
    assert said in figure and json.dumps(numbers)


@pytest.mark.slow
def test_check_of_two_devices_passes_on_cpus(monkeypatch, tmp_path):
    monkeypatch.syspath_prepend(str(HERE))
    start = partial(torch.multiprocessing.start_processes, start_method="forkserver")
    monkeypatch.setattr(torch.multiprocessing, "spawn", start)
    figure, numbers = import_module("checks.sharded").check(
        import_module("place").Place("sharded", tmp_path, "cpu", 600.0)
    )
    assert {"offloading", "context-parallel", "resume"} <= numbers.keys() and json.dumps(numbers)
    assert "bfloat16" in figure


@pytest.mark.slow
@pytest.mark.timeout(1500)
@pytest.mark.parametrize("name", ["decisions", "generate"])
def test_generated_job_passes_on_a_cpu(tmp_path, name):
    """Through the program itself, which ends the check's Ray. A busy machine must not reach the time limits."""
    outcomes = tmp_path / "gpu.json"
    options = ["--device=cpu", f"--only={name}", "--limit=1200", f"--json={outcomes}", f"--folder={tmp_path / 'gpu'}"]
    done = subprocess.run(
        [sys.executable, str(HERE), *options],
        env={**os.environ, "HOME": make_home(tmp_path / "home")},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    _, outcome = json.loads(outcomes.read_text(encoding="utf-8"))
    assert (outcome["check"], outcome["outcome"]) == (name, "pass"), done.stdout
