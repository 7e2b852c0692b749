"""A disk cache of a frozen model's outputs, which epochs, resumed runs and sweep trials on a node share.

An entry is one safetensors file, written atomically.
"""

from __future__ import annotations

import shutil
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file

from lmray.common.folders import make_folder
from lmray.common.logs import get_logger
from lmray.common.units import human_bytes
from lmray.models.tensors import save_tensors
from lmray.store.storage.cache_use import mark_in_use

MIN_FREE_BYTES = 2 * 2**30
"""Disk space that a cache leaves to checkpoints."""
logger = get_logger(__name__)


@dataclass
class TensorCache:
    """Named tensors by key. The name of `folder` covers everything else that they depend on."""

    CONTENT: ClassVar[str]
    """What the entries are, for messages."""

    folder: Path
    is_writable: bool = True

    def __post_init__(self) -> None:
        mark_in_use(self.folder)

    def get(self, key: str) -> dict[str, torch.Tensor] | None:
        """The tensors stored under `key`; None if the entry is missing or damaged."""
        with suppress(OSError, SafetensorError):
            return load_file(self._get_path(key))

    def put(self, key: str, tensors: dict[str, torch.Tensor]) -> None:
        """Stores an entry. On a full or read-only disk it warns once, and the cache stops growing."""
        if not self.is_writable:
            return
        path = self._get_path(key)
        try:
            make_folder(path.parent)
            if (free := shutil.disk_usage(path.parent).free) < MIN_FREE_BYTES:
                raise OSError(f"only {human_bytes(free)} are free")
            save_tensors({name: tensor.clone() for name, tensor in tensors.items()}, path)
        except (OSError, SafetensorError) as error:
            self.is_writable = False
            logger.warning(f"{self.CONTENT} are no longer cached in {self.folder}: {error}")

    def _get_path(self, key: str) -> Path:
        return self.folder / key[:2] / f"{key}.safetensors"
