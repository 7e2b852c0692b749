"""More tokens than a model was made for: its embedding and its head get rows, each the mean of those that were there.

Files that hold neither stay what they are, whatever size the model has. Hewitt, "Initializing New Word Embeddings for
Pretrained Language Models", 2021: from the mean, a new token changes what the model says of the others least.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from safetensors.torch import save_file

from lmray.errors import ArtifactError
from lmray.models.loading.hub_models import fetch_weights, read_weight_map
from lmray.models.loading.load import load_empty_model
from lmray.storage.files import write_json


def write_rows(
    source: Path, target: Path, new: Sequence[int], *, known: Sequence[int], rows: int | None = None, **how: Any
) -> None:
    """Writes to folder `target` the files of the weights in `source` that hold rows of tokens, with rows for the ids
    `new` that are the mean of those of `known`, and a config with as many; `rows`: how many to resize to. `how`: as
    `load_config` takes it. Raises ArtifactError where the files do not hold them by the model's names."""
    model: Any = load_empty_model(source, **how)
    ends = [end for end in (model.get_input_embeddings(), model.get_output_embeddings()) if end is not None]
    weights = {id(one) for end in ends for one in end.parameters(recurse=False)}
    names = {name for name, one in model.named_parameters(remove_duplicate=False) if id(one) in weights}
    count, written = max(rows or len(ends[0].weight), max(new, default=0) + 1), set[str]()
    fetch_weights(source, {file for name, file in read_weight_map(source).items() if name in names} or None)
    for path in sorted(one for one in source.glob("*.safetensors") if one.is_file()):
        with safe_open(path, framework="pt") as file:
            if not names & set(file.keys()):
                continue
            tensors = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
            metadata = file.metadata()
        for name in names & tensors.keys():
            tensors[name] = _with_rows(tensors[name], count, list(new), list(known))
        save_file(tensors, target / path.name, metadata=metadata or {"format": "pt"})
        written |= names & tensors.keys()
    if not written:
        found = f"`{min(names)}` is not in its files by this name, so that it can be given no new tokens"
        raise ArtifactError(f"model folder {source}", found, hint="take a chat template whose tokens it has")
    _write_config(source, target, count)


def _with_rows(weight: torch.Tensor, count: int, new: list[int], known: list[int]) -> torch.Tensor:
    """`weight` [V, ...] with `count` rows."""
    grown = weight.new_zeros((count, *weight.shape[1:]))
    grown[: len(weight)] = weight[:count]
    grown[[*new, *range(len(weight), count)]] = (
        weight[[one for one in known if one < len(weight)]].float().mean(dim=0).to(weight.dtype)
    )
    return grown


def _write_config(source: Path, target: Path, count: int) -> None:
    config = json.loads((source / "config.json").read_text(encoding="utf-8"))
    told = [config, *(part for part in config.values() if isinstance(part, dict))]
    for part in told:
        if "vocab_size" in part:
            part["vocab_size"] = count
    write_json(target / "config.json", config)
