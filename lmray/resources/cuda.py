"""Whether PyTorch can use the GPUs that a machine has."""

from __future__ import annotations

from pathlib import Path

import torch

from lmray.errors import CapacityError

DEVICES = Path("/dev")
"""Where Linux has a file for every GPU, in containers for those they were given."""


def device_for(num_gpus: float) -> str:
    """What a process computes on that asked for so many GPUs: the first that it sees. Raises CapacityError where
    PyTorch cannot use it."""
    if not num_gpus:
        return "cpu"
    check_cuda()
    return "cuda:0"


def check_cuda() -> None:
    """Raises CapacityError where this machine has NVIDIA GPUs that this PyTorch cannot use: one built without CUDA is
    what some package indexes give, and it says no more than that a function is missing."""
    if not (there := len(list(DEVICES.glob("nvidia[0-9]*")))) or torch.cuda.is_available():
        return
    where, version = f"{there} NVIDIA GPU(s)", torch.__version__
    if torch.version.cuda is None and torch.version.hip is None:
        raise CapacityError(where, f"PyTorch {version} was built without CUDA and cannot use them", hint=with_cuda())
    hint = "`nvidia-smi` shows the driver, and CUDA_VISIBLE_DEVICES what may be seen"
    raise CapacityError(where, f"PyTorch {version} cannot use them: {_reason()}", hint=hint)


def with_cuda() -> str:
    """The command that brings this PyTorch in a build with CUDA."""
    return f"pip uninstall --yes torch && pip install torch=={torch.__version__.partition('+')[0]}"


def _reason() -> str:
    try:
        torch.cuda.init()
    except (RuntimeError, AssertionError) as error:
        return (str(error).strip().splitlines() or [type(error).__name__])[0]
    return "it sees none"
