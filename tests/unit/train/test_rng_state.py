"""RNG states of a run that resumes on another device type."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from lmray.models.tensors import save_tensors
from lmray.train.saving.checkpoint import _load_rng_state, get_rng_state


@pytest.fixture
def gpu(monkeypatch) -> dict[str, Any]:
    """A fake CUDA generator: its `state`, or its initial `seed`."""
    there: dict[str, Any] = {"state": torch.tensor([7], dtype=torch.uint8)}
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_rng_state", lambda: there["state"])
    monkeypatch.setattr(torch.cuda, "set_rng_state", lambda state: there.update(state=state))
    monkeypatch.setattr(torch.cuda, "manual_seed", lambda seed: there.update(seed=seed))
    return there


def test_gpu_rng_state_is_restored(gpu, tmp_path):
    save_tensors(get_rng_state(), tmp_path / "rng.safetensors")
    gpu["state"] = torch.tensor([9], dtype=torch.uint8)
    _load_rng_state(tmp_path / "rng.safetensors", step=3)
    assert gpu["state"].tolist() == [7] and "seed" not in gpu


def test_resume_on_a_gpu_after_cpus_does_not_repeat_the_initial_stream(gpu, tmp_path, monkeypatch):
    with monkeypatch.context() as on_cpu:
        on_cpu.setattr(torch.cuda, "is_initialized", lambda: False)
        save_tensors(get_rng_state(), tmp_path / "rng.safetensors")
    _load_rng_state(tmp_path / "rng.safetensors", step=3)
    assert gpu["seed"] not in (torch.initial_seed(), None)


def test_resume_on_cpus_after_a_gpu(gpu, tmp_path, monkeypatch):
    save_tensors(get_rng_state(), tmp_path / "rng.safetensors")
    expected = torch.rand(2)
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: False)
    _load_rng_state(tmp_path / "rng.safetensors", step=3)
    assert torch.equal(torch.rand(2), expected)
