"""Packing and collation. Several examples may share a sequence without attending to each other.

`transformers` derives the block-causal mask from `position_ids` that restart at every example; see
`lmray.models.kernels.packing_support` for the other mechanisms.
Shapes: B sequences, T tokens of the longest sequence, E examples, N supervised tokens.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from heapq import heappop, heappush
from itertools import accumulate, chain
from typing import Any

import numpy as np
import torch

from lmray.data.caching.lazy import LazySequence
from lmray.data.tokenization.table import IGNORED, TokenizedExample, TokenTable
from lmray.models.kernels.lm_loss import Targets
from lmray.models.kernels.packing_support import make_varlen_kwargs
from lmray.models.ops.prefix_tree import PrefixTree
from lmray.models.ops.transfer import copy_to_device
from lmray.models.vision.image import Image

PackedSequence = tuple[TokenizedExample, ...]
"""The examples packed into one sequence."""


@dataclass(frozen=True)
class Batch:
    """A micro-batch: the examples of one forward pass.

    It has B sequences of T tokens. A sequence may hold several packed examples. In all, the batch has E examples and N
    supervised tokens, which are the tokens that contribute to the loss.
    """

    input_ids_BT: torch.Tensor
    """The token ids (int64), padded on the right."""
    position_ids_BT: torch.Tensor
    """The position of each token (int64). Positions restart at 0 in every example."""
    labels_BT: torch.Tensor
    """The label of each token (int64). It is IGNORED where there is no loss, as at the first token of every example."""
    num_supervised: int
    """The number of tokens that contribute to the loss."""
    num_tokens: int
    """The number of tokens, without padding."""
    lengths: tuple[tuple[int, ...], ...] = ()
    """For each sequence, the lengths of its examples in tokens."""
    completion_lengths: tuple[int, ...] = ()
    """Number of supervised tokens per example, in batch order."""
    is_desirable: tuple[bool, ...] = ()
    """Whether each example is labeled as desirable (for KTO), in batch order."""
    cu_seqlens_E: torch.Tensor | None = None
    """The boundaries of the examples in a flattened batch, as FlashAttention's cumulative lengths (int32). The padding
    counts as an example. None if an attention mask marks the boundaries."""
    extras: Mapping[str, torch.Tensor] = field(default_factory=dict)
    """The method's own values by name, such as `advantage`, with one value per example or per supervised token."""
    images: tuple[Image, ...] = ()
    """The examples' images, in batch order."""
    row_indices: tuple[int, ...] = ()
    """The indices of the batch's rows in the training data. Empty for a held-out batch."""
    prefix_tree: PrefixTree | None = None
    """The batch's tokens with each shared prefix stored once, or None if prefixes are not shared. The decoder runs on
    this tree instead of `input_ids_BT`. All other fields describe the batch without sharing."""
    first_lengths: tuple[int, ...] = ()
    """For an embedder or a reranker, the number of tokens in each example's first segment, whose token type is 0."""
    num_forks: int = 0
    """The number of examples that continue an episode whose first turns are in another row."""

    @property
    def num_computed_tokens(self) -> int:
        """`num_tokens` with each shared prefix counted once."""
        return self.num_tokens if self.prefix_tree is None else self.prefix_tree.num_tokens

    @property
    def computed_token_counts(self) -> torch.Tensor:
        """The number of examples that share each token that the decoder computes, as a flat tensor. Padding has 0."""
        return (self.token_mask if self.prefix_tree is None else self.prefix_tree.counts_RS).flatten()

    @property
    def example_lengths(self) -> torch.Tensor:
        """The length of the example that each token belongs to, as int64 with shape (B, T). Padding has 1."""
        lengths_BT = torch.ones_like(self.input_ids_BT, device="cpu")
        for row, lengths in enumerate(self.lengths):
            lengths_E = torch.tensor(lengths)
            lengths_BT[row, : sum(lengths)] = lengths_E.repeat_interleave(lengths_E)
        return self.to_device(lengths_BT)

    @property
    def token_mask(self) -> torch.Tensor:
        """A mask with shape (B, T) that is True for the examples' tokens, and False for padding."""
        mask_BT = torch.zeros_like(self.input_ids_BT, dtype=torch.bool, device="cpu")
        for row, lengths in enumerate(self.lengths):
            mask_BT[row, : sum(lengths)] = True
        return self.to_device(mask_BT)

    @property
    def targets(self) -> Targets:
        """The supervised tokens."""
        return Targets.from_labels(self.labels_BT, self.num_supervised)

    def to_device(self, values: torch.Tensor | Sequence[float]) -> torch.Tensor:
        """Copies `values` from the host to a tensor on the batch's device, without waiting for the device."""
        return copy_to_device(values, self.input_ids_BT.device)

    @property
    def inputs(self) -> dict[str, Any]:
        """Keyword arguments of the model's forward pass."""
        inputs: dict[str, Any] = {"input_ids": self.input_ids_BT, "position_ids": self.position_ids_BT}
        if self.images:
            inputs["images"] = self.images
        if self.cu_seqlens_E is None:
            return inputs

        # The longest example comes from `lengths`: reading it from `cu_seqlens_E` would wait for the device.
        example_lengths = list(chain.from_iterable(self.lengths))
        padding = self.input_ids_BT.shape[1] - sum(example_lengths)  # it counts as one more example
        return inputs | make_varlen_kwargs(self.cu_seqlens_E, max([*example_lengths, padding]))

    def pin_memory(self) -> Batch:
        return self._map_tensors(torch.Tensor.pin_memory)

    def to(self, device: str) -> Batch:
        """Returns the batch with its tensors on `device`. A copy from the host does not wait for the device."""
        return self._map_tensors(lambda tensor: tensor.to(device, non_blocking=tensor.device.type == "cpu"))

    def _map_tensors(self, transform: Callable[[torch.Tensor], torch.Tensor]) -> Batch:
        """A copy of the batch with `transform` applied to each of its tensors."""
        return replace(
            self,
            input_ids_BT=transform(self.input_ids_BT),
            position_ids_BT=transform(self.position_ids_BT),
            labels_BT=transform(self.labels_BT),
            cu_seqlens_E=None if self.cu_seqlens_E is None else transform(self.cu_seqlens_E),
            extras={name: transform(tensor) for name, tensor in self.extras.items()},
            prefix_tree=None if self.prefix_tree is None else self.prefix_tree.map_tensors(transform),
        )

    def sum_by_example(self, values_N: torch.Tensor) -> torch.Tensor:
        """Sums the values of each example's supervised tokens. The shape goes from (N,) to (E,)."""
        indices_N = self._example_indices()
        return values_N.new_zeros(len(self.completion_lengths)).index_add(0, indices_N, values_N)

    def expand_to_tokens(self, values_E: torch.Tensor) -> torch.Tensor:
        """Repeats each example's value for each of its supervised tokens. The shape goes from (E,) to (N,)."""
        return values_E.index_select(0, self._example_indices())

    def _example_indices(self) -> torch.Tensor:
        """The index of the example that each supervised token belongs to, with shape (N,)."""
        counts_E = self.to_device(self.completion_lengths)
        # Without `output_size`, PyTorch would wait for the device to learn the sum of the counts.
        return torch.repeat_interleave(counts_E, output_size=self.num_supervised)


class PackedDataset(LazySequence[PackedSequence]):
    """R sequences over the examples of `table`, built lazily. Sequence r holds the examples at
    `example_indices[offsets_R[r] : offsets_R[r + 1]]`."""

    def __init__(self, table: TokenTable, example_indices: np.ndarray, offsets_R: np.ndarray):
        self.table = table
        self.example_indices = example_indices
        self.offsets_R = offsets_R

    def __len__(self) -> int:
        return len(self.offsets_R) - 1

    def item(self, index: int) -> PackedSequence:
        start, stop = self.offsets_R[index : index + 2]
        return tuple(self.table[example_index] for example_index in self.example_indices[start:stop].tolist())

    @property
    def sizes(self) -> np.ndarray:
        """Number of examples per sequence."""
        return np.diff(self.offsets_R)

    @property
    def lengths(self) -> np.ndarray:
        """Number of tokens per sequence."""
        return self._sum_per_sequence(self.table.lengths)

    @property
    def supervised(self) -> np.ndarray:
        """Number of supervised tokens per sequence."""
        return self._sum_per_sequence(self.table.supervised)

    @property
    def num_images(self) -> np.ndarray:
        """Number of images per sequence."""
        return self._sum_per_sequence(self.table.num_images)

    def _sum_per_sequence(self, column: np.ndarray) -> np.ndarray:
        """Per-sequence sums of `column`, which has one value per example of the table."""
        cumulative = np.concatenate([np.zeros(1, dtype=np.int64), np.cumsum(column[self.example_indices])])
        return np.diff(cumulative[self.offsets_R])


def make_unpacked(examples: Sequence[TokenizedExample]) -> PackedDataset:
    """A dataset in which every example is a sequence of its own."""
    table = TokenTable.from_examples(examples)
    return PackedDataset(table, example_indices=np.arange(len(examples)), offsets_R=np.arange(len(examples) + 1))


def pack(examples: Sequence[TokenizedExample], *, max_length: int) -> PackedDataset:
    """Packs every example once into sequences of at most `max_length` tokens: best-fit decreasing, deterministic."""
    # Every rank packs by itself and must get the same sequences, so both sorts are stable.
    table = TokenTable.from_examples(examples)
    longest_first = np.argsort(-table.lengths, kind="stable")
    sequence_ids, num_sequences = _assign_best_fit(table.lengths[longest_first], max_length)

    example_indices = longest_first[np.argsort(sequence_ids, kind="stable")]
    sizes_R = np.bincount(sequence_ids, minlength=num_sequences)
    offsets_R = np.concatenate([[0], np.cumsum(sizes_R)])
    return PackedDataset(table, example_indices, offsets_R)


def _assign_best_fit(lengths: np.ndarray, max_length: int) -> tuple[np.ndarray, int]:
    """Puts each of `lengths` in turn into the fullest sequence that has room for it, or into a new one. Returns the
    sequence of each, and the number of sequences."""
    sequence_ids = np.empty(len(lengths), dtype=np.int64)
    num_sequences = 0

    # Sequences are grouped by their free capacity, so that finding the best fit is a bisection of about `max_length`
    # values at most, however many sequences there are.
    capacities: list[int] = []  # distinct free capacities, sorted
    by_capacity: dict[int, list[int]] = {}  # capacity -> heap of sequences

    for index, length in enumerate(map(int, lengths)):
        slot = bisect_left(capacities, length)
        if slot == len(capacities):  # no sequence has room
            sequence = num_sequences
            capacity = max_length
            num_sequences += 1
        else:
            capacity = capacities[slot]
            sequence = heappop(by_capacity[capacity])
            if not by_capacity[capacity]:
                capacities.pop(slot)
        sequence_ids[index] = sequence

        remaining = capacity - length
        if not by_capacity.get(remaining):
            insort(capacities, remaining)
        heappush(by_capacity.setdefault(remaining, []), sequence)

    return sequence_ids, num_sequences


def flatten_sequences(sequences: Sequence[PackedSequence]) -> Sequence[PackedSequence]:
    """Concatenates `sequences` into one, for padding-free batches."""
    return [tuple(chain.from_iterable(sequences))]


def collate(
    sequences: Sequence[PackedSequence],
    *,
    pad_token_id: int,
    pad_length: Callable[[int], int] = lambda longest: longest,
    isolate_padding: bool = False,
    return_cu_seqlens: bool = False,
) -> Batch:
    """Stacks `sequences`, padded to `pad_length(longest)` tokens.

    Without packing, positions continue through the padding, since causal attention is enough. With packing, or with
    `isolate_padding` (for RoPE that depends on the example's length), padding is a separate example that nothing
    attends to. `return_cu_seqlens` adds the example boundaries of a single flattened sequence.
    """
    lengths = [sum(map(len, sequence)) for sequence in sequences]
    padded_length = pad_length(max(lengths))
    has_isolated_padding = (isolate_padding or return_cu_seqlens) and min(lengths) < padded_length
    packed = has_isolated_padding or any(len(sequence) > 1 for sequence in sequences)
    ids_BT, positions_BT, labels_BT = _stack(sequences, padded_length, pad_token_id=pad_token_id, packed=packed)

    examples = tuple(chain.from_iterable(sequences))
    completion_lengths = tuple(example.num_supervised for example in examples)
    extras = {name: np.concatenate([example.extras[name] for example in examples]) for name in examples[0].extras}
    first_lengths = tuple(extras.pop("first_length", np.zeros(0)).tolist())  # stays on the host
    num_forks = int(extras.pop("is_fork", np.zeros(0)).sum())

    return Batch(
        torch.from_numpy(ids_BT),
        torch.from_numpy(positions_BT),
        torch.from_numpy(labels_BT),
        num_supervised=sum(completion_lengths),
        num_tokens=sum(map(len, examples)),
        lengths=tuple(tuple(map(len, sequence)) for sequence in sequences),
        completion_lengths=completion_lengths,
        is_desirable=tuple(example.is_desirable for example in examples),
        cu_seqlens_E=_make_cu_seqlens(sequences, padded_length) if return_cu_seqlens else None,
        extras={name: torch.from_numpy(values) for name, values in extras.items()},
        images=tuple(image for example in examples for image in example.images),
        first_lengths=first_lengths,
        num_forks=num_forks,
    )


def _stack(
    sequences: Sequence[PackedSequence], padded_length: int, *, pad_token_id: int, packed: bool
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """The (B, T) token ids, positions and labels of `sequences`. If `packed`, positions restart in the padding too."""
    shape = (len(sequences), padded_length)
    ids_BT = np.full(shape, pad_token_id, dtype=np.int64)
    labels_BT = np.full(shape, IGNORED, dtype=np.int64)
    positions_BT = np.tile(np.arange(padded_length, dtype=np.int64), (len(sequences), 1))

    for row, sequence in enumerate(sequences):
        start = 0
        for example in sequence:
            stop = start + len(example)
            ids_BT[row, start:stop] = example.input_ids
            # The first token gets no label: it would be predicted from the end of the previous example.
            labels_BT[row, start + 1 : stop] = example.labels[1:]
            positions_BT[row, start:stop] = np.arange(len(example))
            start = stop
        if packed:
            positions_BT[row, start:] = np.arange(padded_length - start)

    return ids_BT, positions_BT, labels_BT


def _make_cu_seqlens(sequences: Sequence[PackedSequence], padded_length: int) -> torch.Tensor:
    """The boundaries of the examples in a batch of one flattened sequence, from 0 to `padded_length`."""
    (sequence,) = sequences
    boundaries = list(accumulate(map(len, sequence), initial=0))
    if boundaries[-1] != padded_length:  # padding is one more example
        boundaries.append(padded_length)
    return torch.tensor(boundaries, dtype=torch.int32)
