"""Turns rollouts into training rows, in which only sampled tokens are supervised.

Shapes: A completions, grouped by prompt; T tokens of the longest.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
import torch

from lmray.data.base import Example
from lmray.data.batching.batch import PackedSequence
from lmray.data.chat.contents import list_images
from lmray.data.tokenization.table import IGNORED, TokenizedExample
from lmray.inference.episodes.episode import Row
from lmray.train.rollouts.collector import Rollouts


def make_rows(
    prompts: Sequence[Example],
    rollouts: Rollouts,
    advantages_A: torch.Tensor,
    old_AT: torch.Tensor | None,
    *,
    encode_prompt: Callable[[Example], Sequence[int]],
) -> dict[int, list[PackedSequence]]:
    """The rows of each completion with a non-zero advantage, by its index: one, unless it is an episode that forked."""
    size = len(advantages_A) // len(prompts)
    by_completion: dict[int, list[PackedSequence]] = {}
    for index in advantages_A.nonzero()[:, 0].tolist():
        example = prompts[index // size]
        length = int(rollouts.lengths_A[index])
        if rollouts.episodes:
            rows = rollouts.episodes[index].rows
        else:
            ids = [*encode_prompt(example), *rollouts.ids_AT[index, :length].tolist()]
            rows = [Row(ids, [(len(ids) - length, len(ids))])]

        by_completion[index] = []
        start = 0
        for row in rows:
            end = start + sum(last - first for first, last in row.spans)
            extras = {"advantage": _to_array(float(advantages_A[index]))}
            extras["sampler_logprobs"] = rollouts.logprobs_AT[index, start:end].numpy()
            if old_AT is not None:
                extras["old_logprobs"] = old_AT[index, start:end].numpy()
            if rollouts.episodes:
                extras["episode_length"] = _to_array(length)
                extras["is_fork"] = _to_array(start > 0)
            by_completion[index].append((_to_example(row, example, extras),))
            start = end
    return by_completion


def _to_array(value: float) -> np.ndarray:
    return np.array([value], dtype=np.float32)


def _to_example(row: Row, example: Example, extras: dict[str, np.ndarray]) -> TokenizedExample:
    input_ids = np.array(row.ids)
    labels = np.full_like(input_ids, IGNORED)
    for start, end in row.spans:
        labels[start:end] = input_ids[start:end]
    return TokenizedExample(input_ids, labels, example.where, extras=extras, images=list_images(example.prompt))
