"""The two files of a rollout round: tensors for a resumed run, and JSON lines for people.

Shapes: A completions, grouped by prompt; T tokens of the longest.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Sequence
from dataclasses import fields
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save

from lmray.data.base import Example
from lmray.evaluate.completions import CompletionRecord
from lmray.inference.episodes.episode import Episode
from lmray.train.rollouts.collector import RolloutCollector, Rollouts

EPISODES = "episodes"
"""The tensor with the bytes of their JSON; a file's metadata would be too small for it."""


def encode_round(rollouts: Rollouts, old_AT: torch.Tensor | None, staleness: int, *, digest: str) -> bytes:
    """The content of the file that `read_round` reads. `digest` is that of the round's prompts."""
    names = [item.name for item in fields(rollouts) if item.name != EPISODES]
    tensors = {name: getattr(rollouts, name).contiguous() for name in names}
    if old_AT is not None:
        tensors["old_AT"] = old_AT
    if staleness:
        tensors["staleness"] = torch.tensor(staleness)
    if rollouts.episodes:
        content = json.dumps([episode.to_json() for episode in rollouts.episodes])
        tensors[EPISODES] = torch.frombuffer(bytearray(content.encode()), dtype=torch.uint8)
    return save(tensors, metadata={"asked": digest})


def read_round(path: Path, digest: str) -> tuple[Rollouts, torch.Tensor | None, int] | None:
    """The rollouts, old log-probabilities and staleness at `path`; None if it is missing, corrupt, or for other
    prompts."""
    try:
        with safe_open(path, framework="pt") as file:
            if (file.metadata() or {}).get("asked") != digest:
                return None
            tensors = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
        stored = json.loads(tensors.pop(EPISODES).numpy().tobytes()) if EPISODES in tensors else []
    except (OSError, ValueError, SafetensorError):
        return None

    old_AT = tensors.pop("old_AT", None)
    staleness = int(tensors.pop("staleness", 0))
    return Rollouts(**tensors, episodes=tuple(map(Episode.from_json, stored))), old_AT, staleness


def describe_round(
    prompts: Sequence[Example], rollouts: Rollouts, advantages_A: torch.Tensor, collector: RolloutCollector
) -> Iterator[dict[str, Any]]:
    """A line for each prompt, with each completion's text, rewards and advantage. A missing reward is null."""
    config = collector.config
    names = [reward.name for reward in config.rewards]
    if config.episodes and config.episodes.environment:
        names.append("environment")
    rewards = rollouts.rewards(config).tolist()

    for number, example in enumerate(prompts):
        indices = range(number * config.num_generations, (number + 1) * config.num_generations)
        completions = []
        for index, text in zip(indices, _list_texts(example, rollouts, indices, collector), strict=True):
            completion: dict[str, Any] = {"answer": text}
            if names:
                completion["reward"] = _replace_nan(rewards[index])
            if len(names) > 1:
                scores = map(_replace_nan, rollouts.scores_AR[index].tolist())
                completion["rewards"] = dict(zip(names, scores, strict=False))  # tools alone leave a column empty
            completion["learned"] = round(float(advantages_A[index]), 4)
            completions.append(completion)

        shown = CompletionRecord.from_example(example)
        images = {"images": shown.images} if shown.images else {}
        yield {"question": shown.prompt, **images, "expected": shown.expected, "answers": completions}


def _list_texts(example: Example, rollouts: Rollouts, indices: range, collector: RolloutCollector) -> list[str]:
    if rollouts.episodes:
        return [rollouts.episodes[index].format_transcript() for index in indices]
    group = []
    for index in indices:
        ids = rollouts.ids_AT[index, : int(rollouts.lengths_A[index])].tolist()
        group.append((ids, bool(rollouts.finished_A[index])))
    return collector.decode_group(example, group)


def _replace_nan(value: float) -> float | None:
    return None if math.isnan(value) else value
