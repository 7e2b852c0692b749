"""Disk cache of a frozen vision tower's features, by digest of the tower, the processor's settings and the image.

Epochs, resumed runs and sweep trials on a node share it. An entry is one safetensors file, written atomically.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file

from lmray.config.places import cache_root
from lmray.models.tensors import save_tensors
from lmray.storage.files import sha256_json

VERSION = "features-1"
"""Cache subfolder; bump the number when the content of entries changes."""
Features = dict[str, torch.Tensor]


@dataclass(frozen=True)
class FeatureCache:
    """The entries of one tower with one processor."""

    folder: Path

    @classmethod
    def open(cls, *identity: object) -> FeatureCache:
        """`identity`: JSON values for everything besides the image that the features depend on."""
        return cls(cache_root() / "images" / VERSION / sha256_json(list(identity)))

    def get(self, digest: str) -> Features | None:
        """None if the entry is missing or damaged."""
        with suppress(OSError, SafetensorError):
            return load_file(self._path(digest))

    def put(self, digest: str, features: Features) -> None:
        self._path(digest).parent.mkdir(parents=True, exist_ok=True)
        save_tensors({name: tensor.detach().cpu().clone() for name, tensor in features.items()}, self._path(digest))

    def _path(self, digest: str) -> Path:
        return self.folder / digest[:2] / f"{digest}.safetensors"
