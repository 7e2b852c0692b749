"""The order of training data: one endless shuffled stream, so that a sample count is enough to resume it."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
import torch


@dataclass(frozen=True)
class ShuffleSampler:
    """Indices 0 to `num_sequences` - 1, reshuffled every epoch. The order depends only on `seed` and the epoch, not on
    the number of workers or micro-batches."""

    num_sequences: int
    seed: int

    def get_indices(self, start: int, stop: int) -> list[int]:
        """The sequence indices of samples `start` to `stop` of the stream."""
        return [
            int(_shuffle(self.num_sequences, self.seed, sample // self.num_sequences)[sample % self.num_sequences])
            for sample in range(start, stop)
        ]


@lru_cache(maxsize=4)
def _shuffle(size: int, seed: int, epoch: int) -> np.ndarray:
    digest = hashlib.sha256(f"{seed} {epoch}".encode()).digest()  # torch uses only 32 bits of a seed
    generator = torch.Generator().manual_seed(int.from_bytes(digest[:4]))
    return torch.randperm(size, generator=generator).numpy()
