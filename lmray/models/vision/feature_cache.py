"""Disk cache of a frozen vision tower's features, by digest of the tower, the processor's settings and the image."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any

import torch

from lmray.config.places import data_cache_root
from lmray.models.tensor_cache import TensorCache
from lmray.models.transformers_internals import BaseModelOutputWithPooling
from lmray.store.storage.files import sha256_json

VERSION = "features-1"
"""Cache subfolder; bump the number when the content of entries changes."""
Features = dict[str, torch.Tensor]
_LAST = "last_hidden_state"


class FeatureCache(TensorCache):
    """The entries of one tower with one processor."""

    CONTENT = "image features"

    @classmethod
    def open(cls, *identity: object) -> FeatureCache:
        """`identity`: JSON values for everything besides the image that the features depend on."""
        return cls(data_cache_root() / "images" / VERSION / sha256_json(list(identity)))

    @contextmanager
    def wrap_tower(self, tower: torch.nn.Module, digest: str, layers: Collection[int]) -> Iterator[None]:
        """Within the block, `tower` runs on the image `digest` only if its output is not cached. That is the input
        of a projector that is trained. `layers`: the hidden states that the projector reads besides the last."""
        key = f"{digest}-tower"
        run = tower.forward

        def forward(*args: object, **kwargs: object) -> Any:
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
