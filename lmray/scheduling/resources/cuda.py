"""Checks that PyTorch can use the machine's GPUs."""

from __future__ import annotations

from pathlib import Path

import torch

from lmray.errors import CapacityError

DEVICES = Path("/dev")
"""Linux has a device file for each GPU here; in a container, for each assigned GPU."""


def select_device(num_gpus: float) -> str:
    """Returns the first visible GPU, or the CPU if `num_gpus` is 0.

    Raises CapacityError if PyTorch cannot use the GPU.
    """
    if not num_gpus:
        return "cpu"
    check_cuda()
    return "cuda:0"


def check_cuda() -> None:
    """Raises CapacityError if this machine has NVIDIA GPUs that PyTorch cannot use. Some package indexes serve a
    CPU-only build, whose own error only mentions a missing function."""
    if not (num_gpus := len(list(DEVICES.glob("nvidia[0-9]*")))) or torch.cuda.is_available():
        return
    where = f"{num_gpus} NVIDIA GPU(s)"
    version = torch.__version__
    if torch.version.cuda is None and torch.version.hip is None:
        found = f"PyTorch {version} was built without CUDA and cannot use them"
        raise CapacityError(where, found, hint=format_cuda_install_command())
    hint = "check the driver with `nvidia-smi`, and check CUDA_VISIBLE_DEVICES"
    raise CapacityError(where, f"PyTorch {version} cannot use them: {_read_init_error()}", hint=hint)


def format_cuda_install_command() -> str:
    return f"pip uninstall --yes torch && pip install torch=={torch.__version__.partition('+')[0]}"


def _read_init_error() -> str:
    try:
        torch.cuda.init()
    except (RuntimeError, AssertionError) as error:
        return (str(error).strip().splitlines() or [type(error).__name__])[0]
    return "no device is visible"
