"""Writes a model as `save_pretrained` does, but holds only the weights of one module at a time.

Names, shapes and dtypes determine each file's header, so a tensor is written to its place as soon as it exists. The
files do not depend on how many ranks write them. Callers write into a temporary folder and rename it.
Tensors of the base model that were never loaded are copied from its files; see `lmray.models.loading.unloaded_weights`.
"""

from __future__ import annotations

import json
import re
import struct
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import zip_longest
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from safetensors import safe_open

from lmray.common.heartbeat import HEARTBEAT
from lmray.models import transformers_internals
from lmray.models.loading.hub_models import INDEX, SINGLE
from lmray.models.loading.stored_weights import open_weights
from lmray.models.loading.unloaded_weights import find_unloaded_weights
from lmray.models.quiet import quiet
from lmray.store.storage.files import fsync, write_json

if TYPE_CHECKING:
    from lmray.models.types import HFModel

MAX_FILE_BYTES = 5 * 10**9
DTYPE_NAMES = {
    torch.int64: "I64",
    torch.float32: "F32",
    torch.int32: "I32",
    torch.bfloat16: "BF16",
    torch.float16: "F16",
    torch.uint8: "U8",
    torch.bool: "BOOL",
}
"""The names of dtypes, in the order in which safetensors lays tensors out, which keeps them aligned."""
ReadWeight = Callable[[str, int], torch.Tensor | None]
"""Takes a weight's name and the rank that writes it. Returns the whole weight on that rank, in any dtype."""
Write = Callable[[Callable[[], object]], object]
"""Runs a write, which may be repeated."""


@dataclass
class WeightFile:
    """The contents of one safetensors file."""

    groups: list[list[str]] = field(default_factory=list)
    """The model's weights, in the groups in which they are converted and written."""
    tensors: dict[str, torch.Tensor] = field(default_factory=dict)
    """Meta tensors under their stored names."""
    copied: list[str] = field(default_factory=list)
    """Those of `tensors` that are copied from the base model's files."""

    @property
    def num_bytes(self) -> int:
        return sum(tensor.nbytes for tensor in self.tensors.values())


class ModelWriter:
    """Writes `model` with its floating-point weights in `dtype`, but those named `in_float32`. Needs only the model's
    shapes: the weights may be sharded or on the meta device."""

    def __init__(self, model: Any, dtype: torch.dtype, *, in_float32: Collection[str] = ()):
        self._model = model
        self._dtype = dtype
        self._weights = _describe_weights(model, dtype, in_float32)
        self._unloaded = find_unloaded_weights(model)
        self.files = self._plan_files()

    @property
    def num_bytes(self) -> int:
        return sum(file.num_bytes for file in self.files.values())

    def write(
        self, folder: Path, read: ReadWeight, *, rank: int = 0, num_writers: int = 1, write: Write = lambda fn: fn()
    ) -> None:
        """Writes the model into the existing `folder`. All ranks call `read` in the same order, and the first
        `num_writers` each write a file at a time."""
        names = list(self.files)
        # Opened before anything is written, since `folder` may be the one that they are in.
        base_files = open_weights(self._unloaded.folder) if self._unloaded.kept else {}
        for start in range(0, len(names), num_writers):
            batch = names[start : start + num_writers]
            own = _TensorFile(folder / batch[rank], self.files[batch[rank]].tensors) if rank < len(batch) else None
            for groups in zip_longest(*(self.files[name].groups for name in batch), fillvalue=()):
                HEARTBEAT.beat(f"writing {folder / batch[0]}")
                received = self._receive(groups, read, rank)
                if own is not None and received:
                    write(partial(own.write, self._to_stored(received)))
                del received
            if own is not None:
                for key in self.files[batch[rank]].copied:
                    HEARTBEAT.beat(f"writing {own.path}")
                    write(partial(own.copy, key, base_files[key]))
                write(partial(fsync, own.path))
        if rank == 0:
            write(partial(self._write_metadata, folder))

    def _receive(self, groups: Sequence[Sequence[str]], read: ReadWeight, rank: int) -> dict[str, torch.Tensor]:
        received = {}
        for writer, group in enumerate(groups):
            for name in group:
                tensor = read(name, writer)
                if writer == rank:
                    assert tensor is not None
                    received[name] = tensor.detach().to("cpu", self._weights[name].dtype)
        return received

    def _to_stored(self, weights: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        return transformers_internals.revert_weight_conversion(self._model, dict(weights))

    def _plan_files(self) -> dict[str, WeightFile]:
        groups: dict[str, list[str]] = {}
        for name in self._weights:  # a stored tensor may hold sibling layers, such as q, k and v
            groups.setdefault(name.rsplit(".", 2)[0], []).append(name)
        files = [WeightFile()]
        size = 0

        def place(stored: Mapping[str, torch.Tensor]) -> WeightFile:
            nonlocal size
            added = sum(tensor.nbytes for tensor in stored.values())
            if size and size + added > MAX_FILE_BYTES:
                files.append(WeightFile())
                size = 0
            files[-1].tensors |= stored
            size += added
            return files[-1]

        for group in groups.values():
            place(self._to_stored({name: self._weights[name] for name in group})).groups.append(group)

        written = {key for file in files for key in file.tensors}
        dtypes = {name: dtype for dtype, name in DTYPE_NAMES.items()}
        for key, header in self._unloaded.kept.items():
            if key not in written:  # a copy must never replace a trained weight
                place({key: torch.empty(header.shape, dtype=dtypes[header.dtype], device="meta")}).copied.append(key)

        if len(files) == 1:
            return {SINGLE: files[0]}
        return {f"model-{number:05d}-of-{len(files):05d}.safetensors": file for number, file in enumerate(files, 1)}

    def _write_metadata(self, folder: Path) -> None:
        model = self._model
        config_dtype = self._model.config.dtype
        with quiet():
            model.config.dtype = self._dtype
            model.config.architectures = [type(model).__name__.removeprefix("FSDP")]
            if model.is_remote_code():
                transformers_internals.custom_object_save(model, folder, config=model.config)
            model.config.save_pretrained(folder)
            model.config.dtype = config_dtype
            if model.can_generate():
                model.generation_config.save_pretrained(folder)
        self._unloaded.report(folder)
        if len(self.files) > 1:
            weight_map = {key: name for name, file in self.files.items() for key in sorted(file.tensors)}
            write_json(folder / INDEX, {"metadata": {"total_size": self.num_bytes}, "weight_map": weight_map})


def save_model(model: Any, folder: Path) -> None:
    """`save_pretrained` for a model in memory, which also keeps the tensors of its base model that were not loaded."""
    unloaded = find_unloaded_weights(model)
    if not unloaded.kept:
        model.save_pretrained(folder)
        unloaded.report(folder)
        return
    state = model.state_dict()
    folder.mkdir(parents=True, exist_ok=True)
    ModelWriter(model, model.dtype).write(folder, lambda name, _rank: state[name])


def choose_stored_dtypes(
    model: HFModel, dtype: torch.dtype, in_float32: Collection[str] = ()
) -> dict[str, torch.dtype]:
    """The dtype of each weight and buffer of `model` when it is written in `dtype`. Those that the architecture loads
    in float32 stay so: rounding a router's bias would send tokens to other experts. So do those named `in_float32`."""
    patterns = [pattern.replace("*", ".*") for pattern in model._get_dtype_plan(dtype)]
    dtypes = {}
    for name, tensor in model.state_dict(keep_vars=True).items():
        if not tensor.is_floating_point():
            dtypes[name] = tensor.dtype
        elif name in in_float32 or any(re.search(pattern, name) for pattern in patterns):
            dtypes[name] = torch.float32
        else:
            dtypes[name] = dtype
    return dtypes


def _describe_weights(model: HFModel, dtype: torch.dtype, in_float32: Collection[str]) -> dict[str, torch.Tensor]:
    """The weights and buffers that are saved, as meta tensors. A tied weight is saved under its source's name only."""
    state = model.state_dict(keep_vars=True)
    tied = getattr(model, "all_tied_weights_keys", {})
    skipped = {name for name, source in tied.items() if state.get(name) is state.get(source)}
    skipped |= set(model._keys_to_ignore_on_save or ())
    dtypes = choose_stored_dtypes(model, dtype, in_float32)
    described = {}
    for name in (name for name in state if name not in skipped):
        tensor = state[name]
        shape = getattr(tensor, "ds_shape", tensor.shape)  # ZeRO-3 empties its weights
        described[name] = torch.empty(shape, dtype=dtypes[name], device="meta")
    return described


class _TensorFile:
    """A safetensors file of the meta `tensors`, whose values arrive in any order."""

    def __init__(self, path: Path, tensors: Mapping[str, torch.Tensor]):
        self.path = path
        self._tensors = tensors
        self._exists = False
        self._entries: dict[str, Any] = {"__metadata__": {"format": "pt"}}
        order = list(DTYPE_NAMES)
        end = 0
        for name, tensor in sorted(tensors.items(), key=lambda item: (order.index(item[1].dtype), item[0])):
            offsets = [end, end + tensor.nbytes]
            self._entries[name] = {"dtype": DTYPE_NAMES[tensor.dtype], "shape": tensor.shape, "data_offsets": offsets}
            end += tensor.nbytes
        text = json.dumps(self._entries, separators=(",", ":")).encode()
        text += b" " * (-len(text) % 8)
        self._header = struct.pack("<Q", len(text)) + text

    def copy(self, key: str, source: safe_open) -> None:
        """Writes the tensor `key` of the open safetensors file `source`."""
        self.write({key: source.get_tensor(key)})

    def write(self, tensors: Mapping[str, torch.Tensor]) -> None:
        if not self._exists:
            self.path.unlink(missing_ok=True)  # it may be linked to an artifact
            self.path.touch()
            self._exists = True
        with self.path.open("r+b") as file:
            file.write(self._header)
            for name, tensor in tensors.items():
                assert (tensor.shape, tensor.dtype) == (self._tensors[name].shape, self._tensors[name].dtype), name
                file.seek(len(self._header) + self._entries[name]["data_offsets"][0])
                file.write(tensor.contiguous().view(-1).view(torch.uint8).numpy().data)
