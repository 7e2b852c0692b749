"""Resizes the input and output embeddings on disk for new tokens, each initialized to the mean of the existing rows.

Only the shards that hold embeddings are rewritten. Hewitt, "Initializing New Word Embeddings for Pretrained Language
Models", 2021: mean initialization least disturbs the probabilities of the other tokens.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from safetensors import safe_open
from safetensors.torch import save_file

from lmray.errors import ArtifactError
from lmray.models.loading.hub_models import fetch_weights, read_weight_map
from lmray.models.loading.load import load_empty_model
from lmray.models.transformers_internals import revert_weight_conversion
from lmray.store.storage.files import write_json

if TYPE_CHECKING:
    from transformers import PreTrainedModel


def write_resized_embeddings(
    source: Path, target: Path, new: Sequence[int], *, known: Sequence[int], rows: int | None = None, **kwargs: Any
) -> None:
    """Writes the embedding shards of `source` and a matching config to `target`. The rows `new` become the mean of the
    rows `known`; `rows` is the size to resize to; `kwargs` go to `load_empty_model`. Raises ArtifactError if the files
    lack the embeddings under the model's names."""
    model: Any = load_empty_model(source, **kwargs)
    embeddings = [m for m in (model.get_input_embeddings(), model.get_output_embeddings()) if m is not None]
    per_layer = getattr(model.get_decoder(), "embed_tokens_per_layer", None)  # Gemma 4's second table of tokens
    embeddings += [] if per_layer is None else [per_layer]
    weights = {id(parameter) for embedding in embeddings for parameter in embedding.parameters(recurse=False)}
    names = {name for name, parameter in model.named_parameters(remove_duplicate=False) if id(parameter) in weights}
    names |= _find_stored_names(model, names)
    count = max(rows or len(embeddings[0].weight), max(new, default=0) + 1)
    written = set[str]()
    fetch_weights(source, {file for name, file in read_weight_map(source).items() if name in names} or None)
    for path in sorted(shard for shard in source.glob("*.safetensors") if shard.is_file()):
        with safe_open(path, framework="pt") as file:
            if not names & set(file.keys()):
                continue
            tensors = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
            metadata = file.metadata()
        for name in names & tensors.keys():
            tensors[name] = _resize(tensors[name], count, list(new), list(known))
        save_file(tensors, target / path.name, metadata=metadata or {"format": "pt"})
        written |= names & tensors.keys()
    if not written:
        found = f"`{min(names)}` is not in its weight files under this name, so tokens cannot be added"
        raise ArtifactError(f"model folder {source}", found, hint="use a chat template whose tokens it has")
    _write_config(source, target, count)


def _find_stored_names(model: PreTrainedModel, names: set[str]) -> set[str]:
    """The names under which `transformers` saves the weights `names`, as in `language_model.model.embed_tokens`."""
    state = {name: tensor for name, tensor in model.state_dict().items() if name in names}
    return set(revert_weight_conversion(model, state))


def _resize(weight: torch.Tensor, count: int, new: list[int], known: list[int]) -> torch.Tensor:
    """Resizes `weight` [V, ...] to `count` rows."""
    resized = weight.new_zeros((count, *weight.shape[1:]))
    resized[: len(weight)] = weight[:count]
    known_rows = weight[[token_id for token_id in known if token_id < len(weight)]]
    resized[[*new, *range(len(weight), count)]] = known_rows.float().mean(dim=0).to(weight.dtype)
    return resized


def _write_config(source: Path, target: Path, count: int) -> None:
    config = json.loads((source / "config.json").read_text(encoding="utf-8"))
    if isinstance(text := config.get("text_config"), dict):  # it may leave its size to the class's default
        text["vocab_size"] = count
    for name, section in {"": config, **config}.items():
        if isinstance(section, dict) and name not in ("vision_config", "audio_config"):
            section |= {key: count for key in ("vocab_size", "vocab_size_per_layer_input") if key in section}
    write_json(target / "config.json", config)
