"""Copies between the host and a GPU."""

from __future__ import annotations

import torch


def copy_to_device(values: object, device: torch.device | str, dtype: torch.dtype | None = None) -> torch.Tensor:
    """Host `values` as a tensor on `device`. Unlike `torch.tensor(values, device=device)`, it does not wait for the
    work that is queued there."""
    return torch.as_tensor(values, dtype=dtype).to(device, non_blocking=True)
