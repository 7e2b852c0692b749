"""Expandable segments for PyTorch's CUDA allocator, which otherwise fragments when lengths vary from step to step."""

from __future__ import annotations

import os
import platform

import torch

from lmray.torch_internals import get_allocator_settings, set_allocator_settings

USER_VARIABLES = ("PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF")
PROBE_BYTES = 32 * 2**20


def enable_expandable_segments(device: str) -> None:
    """Turns them on for this process, unless the user has configured the allocator or `device` does not support them.

    No environment variable is set: a vLLM that this process starts would inherit it, and has its own memory pools.
    """
    if not device.startswith("cuda") or not _is_supported() or _is_configured():
        return

    torch.cuda.empty_cache()  # so that the probe needs a new segment
    set_allocator_settings("expandable_segments:True")
    try:
        torch.empty(PROBE_BYTES, dtype=torch.uint8, device=device)
    except RuntimeError:  # the driver of a virtual GPU may lack virtual memory management
        set_allocator_settings("expandable_segments:False")


def _is_supported() -> bool:
    """Whether this is NVIDIA's driver on Linux itself. Under WSL, Windows manages the GPU's memory."""
    is_linux = platform.system() == "Linux" and "microsoft" not in platform.release().lower()
    return is_linux and torch.version.cuda is not None


def _is_configured() -> bool:
    return any(name in os.environ for name in USER_VARIABLES) or bool(get_allocator_settings())
