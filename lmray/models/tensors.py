"""Atomic safetensors writes, shape checks, and serialization of nested state as safetensors plus JSON."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file

from lmray.errors import CheckpointError
from lmray.store.storage.files import fsync, make_temporary_path, write_json
from lmray.torch_internals import is_persistent_buffer


def save_tensors(tensors: Mapping[str, torch.Tensor], path: Path) -> None:
    """Writes `tensors` to `path` (CPU copies, contiguous) by temporary name, fsync and rename."""
    on_cpu = {name: tensor.detach().to("cpu").contiguous() for name, tensor in tensors.items()}
    temporary = make_temporary_path(path)
    try:
        save_file(on_cpu, temporary, metadata={"format": "pt"})
        fsync(temporary)
        os.replace(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)


def check_same_shapes(path: Path, found: Mapping[str, torch.Tensor], expected: Mapping[str, torch.Tensor]) -> None:
    """Raises CheckpointError if the names or shapes of the tensors `found` in `path` differ from `expected`."""
    actual, wanted = ({(name, tuple(tensor.shape)) for name, tensor in part.items()} for part in (found, expected))
    if mismatched := sorted(actual ^ wanted):
        name, shape = mismatched[0]
        hint = "if another version of lmray started the run, finish it with that one, or start over with `--restart`"
        raise CheckpointError(str(path), f"does not match the job's adapter, first at {name} {list(shape)}", hint=hint)


def save_tree(tree: object, stem: Path) -> None:
    """Writes `tree` as `STEM.safetensors` and `STEM.json`: nested dicts (string or integer keys), lists and tuples of
    tensors and JSON scalars. A repeated tensor is written once. Raises CheckpointError for any other type."""
    tensors: dict[str, torch.Tensor] = {}
    names: dict[int, str] = {}

    def encode(value: object, where: str) -> object:
        if isinstance(value, torch.Tensor):
            name = names.setdefault(id(value), where)
            tensors[name] = value
            return {"tensor": name}
        if isinstance(value, dict):
            return {"dict": [[key, encode(item, f"{where}.{key}")] for key, item in value.items()]}
        if isinstance(value, (list, tuple)):
            kind = "list" if isinstance(value, list) else "tuple"
            return {kind: [encode(item, f"{where}.{index}") for index, item in enumerate(value)]}
        if value is None or isinstance(value, (str, int, float, bool)):
            return value
        found = f"contains a {type(value).__name__} at `{where}`"
        raise CheckpointError(str(stem), found, allowed="tensors, numbers, strings, lists and dicts")

    written = encode(tree, stem.name)
    save_tensors(tensors, stem.with_suffix(".safetensors"))
    write_json(stem.with_suffix(".json"), written)


def load_tree(stem: Path) -> Any:
    """Loads a tree written by `save_tree`, with its tensors on the CPU."""
    tensors = load_file(stem.with_suffix(".safetensors"))

    def decode(value: object) -> object:
        if not isinstance(value, dict):
            return value
        ((kind, content),) = value.items()
        if kind == "tensor":
            return tensors[content]
        if kind == "dict":
            return {key: decode(item) for key, item in content}
        return (list if kind == "list" else tuple)(map(decode, content))

    return decode(json.loads(stem.with_suffix(".json").read_text(encoding="utf-8")))


def copy_buffers(model: torch.nn.Module, other: torch.nn.Module) -> None:
    """Copies all buffers of `model` to `other` on the CPU, also non-persistent ones such as RoPE frequencies."""
    for name, buffer in model.named_buffers():
        owner, _, last = name.rpartition(".")
        module = other.get_submodule(owner)
        copied = buffer.detach().cpu().clone()
        module.register_buffer(last, copied, persistent=is_persistent_buffer(module, last))
