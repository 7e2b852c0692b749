"""The prefix tree (trie) of a micro-batch: its tokens with every shared prefix stored once.

Each row holds trees in depth-first order, so the tokens that attend to token k are those from k to `ends[k]`. Tokens
keep the positions that they have in their examples. A causal model therefore computes for each what it would in any
example that contains it: Wang and Hegde, "Accelerating Direct Preference Optimization with Prefix Sharing", arXiv
2410.20305, here for any number of examples and prefixes.

Shapes: R rows of S tokens in the tree; B sequences of T tokens in the micro-batch; X anything.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, fields, replace
from typing import Any

import numpy as np
import torch

from lmray.models.ops.transfer import copy_to_device


@dataclass(frozen=True)
class TokenPath:
    """One example in a flattened tree."""

    indices: np.ndarray
    """The indices of the example's tokens in the flattened tree, by position."""
    num_shared: int = 0
    """Length of the prefix that belongs to an earlier example."""

    @property
    def num_own(self) -> int:
        return len(self.indices) - self.num_shared


@dataclass(frozen=True)
class PrefixTree:
    """The inputs of a forward pass that computes shared prefixes once, and the way back to the micro-batch."""

    input_ids_RS: torch.Tensor
    position_ids_RS: torch.Tensor
    """0 for padding."""
    ends_RS: torch.Tensor
    """The column after a token's last descendant. Padding has no descendants."""
    counts_RS: torch.Tensor
    """The number of examples that contain a token."""
    indices_BT: torch.Tensor
    """For each token of the micro-batch, its index in the flattened tree; 0 for padding."""
    paths: tuple[TokenPath, ...]
    """The examples, in depth-first order."""

    @property
    def num_tokens(self) -> int:
        """Excludes padding."""
        return sum(path.num_own for path in self.paths)

    def expand(self, values_RSX: torch.Tensor) -> torch.Tensor:
        """(B, T, X) the value of each token of the micro-batch. A shared token's gradient is the sum of its copies'."""
        values = values_RSX.flatten(0, 1).index_select(0, self.indices_BT.flatten())
        return values.unflatten(0, tuple(self.indices_BT.shape))

    def make_varlen_kwargs(self) -> dict[str, Any]:
        """The arguments of `varlen` attention for a tree of one row. An example's queries are its own tokens, and its
        keys those of its whole path. Padding is one more example."""
        (length,) = self.input_ids_RS.shape[1:]
        paths = [path for path in (*self.paths, TokenPath(np.arange(self.num_tokens, length))) if path.num_own]
        num_queries = [path.num_own for path in paths]
        num_keys = [len(path.indices) for path in paths]
        arrays = {
            "cu_seq_lens_q": np.cumsum([0, *num_queries], dtype=np.int32),
            "cu_seq_lens_k": np.cumsum([0, *num_keys], dtype=np.int32),
            "key_indices": np.concatenate([path.indices for path in paths]),
        }
        tensors = {name: copy_to_device(values, self.input_ids_RS.device) for name, values in arrays.items()}
        return tensors | {"max_length_q": max(num_queries), "max_length_k": max(num_keys)}

    def map_tensors(self, transform: Callable[[torch.Tensor], torch.Tensor]) -> PrefixTree:
        values = {item.name: getattr(self, item.name) for item in fields(self)}
        return replace(self, **{name: transform(value) for name, value in values.items() if torch.is_tensor(value)})
