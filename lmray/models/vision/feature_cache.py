"""Disk cache of a frozen vision tower's features, by digest of the tower, the processor's settings and the image.

Epochs, resumed runs and sweep trials on a node share it. An entry is one safetensors file, written atomically.
"""

from __future__ import annotations

import shutil
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from transformers.modeling_outputs import BaseModelOutputWithPooling

from lmray.config.places import cache_root
from lmray.logs import get_logger
from lmray.models.tensors import save_tensors
from lmray.storage.files import sha256_json
from lmray.units import human_bytes

VERSION = "features-1"
"""Cache subfolder; bump the number when the content of entries changes."""
MIN_FREE_BYTES = 2 * 2**30
"""Disk space that the cache leaves to checkpoints."""
Features = dict[str, torch.Tensor]
_LAST = "last_hidden_state"
logger = get_logger(__name__)


@dataclass
class FeatureCache:
    """The entries of one tower with one processor."""

    folder: Path
    is_writable: bool = True

    @classmethod
    def open(cls, *identity: object) -> FeatureCache:
        """`identity`: JSON values for everything besides the image that the features depend on."""
        return cls(cache_root() / "images" / VERSION / sha256_json(list(identity)))

    def get(self, key: str) -> Features | None:
        """None if the entry is missing or damaged."""
        with suppress(OSError, SafetensorError):
            return load_file(self._get_path(key))

    def put(self, key: str, features: Features) -> None:
        """Stores an entry. On a full or read-only disk it warns once, and the cache stops growing."""
        if not self.is_writable:
            return
        path = self._get_path(key)
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            if (free := shutil.disk_usage(path.parent).free) < MIN_FREE_BYTES:
                raise OSError(f"only {human_bytes(free)} are free")
            save_tensors({name: tensor.clone() for name, tensor in features.items()}, path)
        except (OSError, SafetensorError) as error:
            self.is_writable = False
            logger.warning(f"image features are no longer cached in {self.folder}: {error}")

    @contextmanager
    def wrap_tower(self, tower: Any, digest: str, layers: Collection[int]) -> Iterator[None]:
        """Within the block, `tower` runs on the image `digest` only if its output is not cached. That is the input
        of a projector that is trained. `layers`: the hidden states that the projector reads besides the last."""
        key, run = f"{digest}-tower", tower.forward

        def forward(*args: Any, **kwargs: Any) -> Any:
            if (entry := self.get(key)) is None:
                output = run(*args, **kwargs)
                entry = {_LAST: output.last_hidden_state} | {str(at): output.hidden_states[at] for at in layers}
                self.put(key, entry)
            device = next(tower.parameters()).device
            hidden_states: Any = {at: entry[str(at)].to(device) for at in layers}
            last: Any = entry[_LAST].to(device)
            return BaseModelOutputWithPooling(last_hidden_state=last, hidden_states=hidden_states)

        tower.forward = forward
        try:
            yield
        finally:
            del tower.forward

    def _get_path(self, key: str) -> Path:
        return self.folder / key[:2] / f"{key}.safetensors"
