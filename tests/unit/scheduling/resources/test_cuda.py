"""A PyTorch that cannot use the machine's GPUs is reported, with a fix."""

from __future__ import annotations

import pytest
import torch

from lmray.errors import CapacityError
from lmray.scheduling.resources import cuda


@pytest.fixture
def gpus(monkeypatch, tmp_path):
    """Two GPUs, as Linux shows them."""
    monkeypatch.setattr(cuda, "DEVICES", tmp_path)
    for name in ("nvidia0", "nvidia1", "nvidiactl", "nvidia-uvm"):
        (tmp_path / name).touch()


def test_cpu_only_pytorch_is_reported_with_an_install_command(gpus, monkeypatch):
    monkeypatch.setattr(torch, "__version__", "2.13.0+cpu")
    monkeypatch.setattr(torch.version, "cuda", None)
    with pytest.raises(CapacityError, match=r"2 NVIDIA GPU.*2\.13\.0\+cpu was built without CUDA") as caught:
        cuda.check_cuda()
    assert "pip install torch==2.13.0" in str(caught.value)


def test_outdated_driver_is_reported(gpus, monkeypatch):
    def init():
        raise RuntimeError("The NVIDIA driver on your system is too old (found version 11040).\nUpdate it.")

    monkeypatch.setattr(torch.version, "cuda", "13.0")
    monkeypatch.setattr(torch.cuda, "init", init)
    with pytest.raises(CapacityError, match=r"cannot use them: The NVIDIA driver .* \(found version 11040\)"):
        cuda.check_cuda()


@pytest.mark.parametrize("usable", [True, False])
def test_no_error_without_gpus_or_with_usable_ones(usable, monkeypatch, tmp_path, request):
    monkeypatch.setattr(cuda, "DEVICES", tmp_path)
    if usable:
        request.getfixturevalue("gpus")
        monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    cuda.check_cuda()
