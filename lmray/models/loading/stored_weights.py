"""Reads single weights of a model, or some of their rows, from its safetensors files.

The files may have other names than the model, and a tensor for each expert where the model has one stack. The rules for
that are those of `transformers`, applied to one weight at a time.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from copy import deepcopy
from dataclasses import dataclass, field
from functools import cached_property
from io import BufferedReader, FileIO
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import torch
from safetensors import safe_open
from transformers import Concatenate, MergeModulelist, WeightConverter

from lmray.common.libraries import import_bitsandbytes
from lmray.models import transformers_internals
from lmray.models.loading.hub_models import TensorHeader, fetch_weights, list_shards, read_headers

if TYPE_CHECKING:
    from lmray.models.types import HFModel

WEIGHTS = "model.safetensors"
FLOATS = ("F32", "F16", "BF16")
"""Dtypes that are cast to the model's; any other means a quantized model."""
DTYPES = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16, "U8": torch.uint8}
MXFP4_SUFFIXES = ("_blocks", "_scales")
ALL_ROWS = slice(None)
ReadTensor = Callable[[str, slice], torch.Tensor]


@dataclass
class _Source:
    """The stored tensors that make up a weight."""

    name: str
    """The weight's name; of the first, if a converter splits the tensors into several weights."""
    converter: Any = None
    keys: dict[str, list[str]] = field(default_factory=dict)
    """Stored names by the converter's source pattern, in the order of the experts."""


class StoredWeights:
    """The weights in `folder` under the names of `model`, which may be on the meta device. Only headers are read until
    `read` is called. Raises what `read_headers` raises."""

    def __init__(self, model: HFModel, folder: Path):
        self._folder = folder
        self._config = model.config
        self._expected = {name: torch.empty(item.shape, device="meta") for name, item in model.state_dict().items()}
        self._integers = {name for name, item in model.state_dict().items() if item.dtype == torch.int64}
        self._headers = read_stored_headers(folder)
        conversions = transformers_internals.get_model_conversion_mapping(model)
        self._sources = _find_sources(self._headers, self._expected, conversions, model.base_model_prefix)
        self.conversions = [conversion for conversion in conversions if conversion.was_used()]
        """The conversions that these files need, which saving reverts."""
        self._shapes: dict[str, tuple[int, ...]] = {}
        for source in list(self._sources.values()):
            for name, shape in self._infer_shapes(source).items():
                self._sources[name] = source
                self._shapes[name] = shape

    def __contains__(self, name: str) -> bool:
        return name in self._sources

    def list_float32(self) -> set[str]:
        """The model's weights and buffers that are stored in float32."""
        names = set()
        for name, source in self._sources.items():
            if any(self._headers[key].dtype == "F32" for keys in source.keys.values() for key in keys):
                names.add(name)
        return names

    def find_mismatch(self, name: str) -> str | None:
        """Why `read` cannot give the model's weight or buffer `name`, or None."""
        if self._is_mxfp4(name) or self._find_bnb_key(name):
            return None
        if name not in self._sources:
            return f"`{name}` is not in its files under this name"
        keys = [key for keys in self._sources[name].keys.values() for key in keys]
        dtypes = ("I64",) if name in self._integers else FLOATS  # Qwen4 stores the constants of its n-gram hashes
        has_dtype = all(self._headers[key].dtype in dtypes for key in keys)
        if self._shapes.get(name) != tuple(self._expected[name].shape) or not has_dtype:
            return f"`{name}` has another shape or dtype in its files"
        return None

    def read(self, name: str, rows: slice = ALL_ROWS) -> torch.Tensor:
        """The weight `name` in its stored dtype, or its `rows`, which must not be empty. Other rows are read too only
        if a conversion mixes them. Raises SafetensorError or OSError."""
        if self._is_mxfp4(name):
            packed = (self._read_stored(name + suffix, rows) for suffix in MXFP4_SUFFIXES)
            return transformers_internals.convert_moe_packed_tensors(*packed, dtype=torch.bfloat16)
        if key := self._find_bnb_key(name):
            return self._dequantize_bnb(key)[rows]
        source = self._sources[name]
        if source.converter is None or _keeps_rows_apart(source.converter):
            return self._convert(source, self._read_stored, rows)[name]
        whole = self._convert(source, self._read_stored, ALL_ROWS)[name]
        return whole if rows == ALL_ROWS else whole[rows].clone()

    @cached_property
    def _files(self) -> dict[str, Any]:
        return open_weights(self._folder)

    @cached_property
    def _locations(self) -> dict[str, tuple[Path, int]]:
        """The file of each stored tensor, and its offset there."""
        locations = {}
        for path in (fetch_weights(self._folder) / name for name in _list_files(self._folder)):
            with path.open("rb") as file:
                entries = json.loads(file.read(int.from_bytes(file.read(8), "little")))
                entries.pop("__metadata__", None)
                locations |= {key: (path, file.tell() + entry["data_offsets"][0]) for key, entry in entries.items()}
        return locations

    def _read_stored(self, key: str, rows: slice) -> torch.Tensor:
        """safetensors' own slices would read the whole tensor."""
        if rows == ALL_ROWS:
            return self._files[key].get_tensor(key)
        path, offset = self._locations[key]
        header = self._headers[key]
        first, end, _ = rows.indices(header.shape[0])
        values = torch.empty((end - first, *header.shape[1:]), dtype=DTYPES[header.dtype])
        with BufferedReader(FileIO(path), 4096) as file:  # the default buffer would read far beyond a few rows
            file.seek(offset + first * values[0].nbytes)
            if file.readinto(values.view(-1).view(torch.uint8).numpy().data) != values.nbytes:
                raise OSError(f"{path} ends within `{key}`")
        return values

    def _is_mxfp4(self, name: str) -> bool:
        return all(name + suffix in self._headers for suffix in MXFP4_SUFFIXES)

    def _find_bnb_key(self, name: str) -> str | None:
        """The stored name of the weight `name`, if it is packed in bitsandbytes' 4 bits."""
        source = self._sources.get(name)
        key = next(iter(source.keys)) if source is not None and source.converter is None else None
        return key if f"{key}.absmax" in self._headers else None

    def _dequantize_bnb(self, key: str) -> torch.Tensor:
        functional = import_bitsandbytes().functional
        prefix = f"{key}."
        parts = {name: self._read_stored(name, ALL_ROWS) for name in self._headers if name.startswith(prefix)}
        state = functional.QuantState.from_dict(parts, device=torch.device("cpu"))
        return functional.dequantize_4bit(self._read_stored(key, ALL_ROWS), state)

    def _infer_shapes(self, source: _Source) -> dict[str, tuple[int, ...]]:
        """The shapes of the weights that `source` gives; none if its tensors do not fit together."""

        def make_empty(key: str, rows: slice) -> torch.Tensor:
            return torch.empty(self._headers[key].shape, device="meta")

        try:
            return {name: tuple(item.shape) for name, item in self._convert(source, make_empty, ALL_ROWS).items()}
        except (RuntimeError, ValueError, KeyError, AttributeError):
            return {}

    def _convert(self, source: _Source, read: ReadTensor, rows: slice) -> Mapping[str, torch.Tensor]:
        if source.converter is None:
            return {source.name: read(next(iter(source.keys)), rows)}
        converter = deepcopy(source.converter)  # it collects the tensors
        stacks = isinstance(converter.operations[0], MergeModulelist)
        for pattern, keys in source.keys.items():
            needed_keys = keys[rows] if stacks else keys  # each key of a stack is one of its rows
            for key in needed_keys:
                converter.add_tensor(source.name, key, pattern, read(key, ALL_ROWS if stacks else rows))
        model = SimpleNamespace(config=self._config, get_parameter=lambda name: self._expected[name][rows])
        converted = converter.convert(source.name, model=model, config=self._config)
        return {name: item[0] if isinstance(item, list) else item for name, item in converted.items()}


def _find_sources(
    keys: Iterable[str], expected: Mapping[str, Any], conversions: list[Any], prefix: str
) -> dict[str, _Source]:
    """The stored `keys` that make up each of the weights `expected`."""
    converters = [item for item in conversions if isinstance(item, WeightConverter)]
    renamings = [item for item in conversions if not isinstance(item, WeightConverter)]
    by_pattern = {pattern: converter for converter in converters for pattern in converter.source_patterns}
    sources: dict[str, _Source] = {}
    for key in sorted(keys, key=transformers_internals.dot_natural_key):
        name, pattern = transformers_internals.rename_source_key(key, renamings, converters, prefix, expected)
        if name not in expected:
            name = key
            pattern = None
        if name in expected:
            source = sources.setdefault(name, _Source(name, by_pattern.get(pattern or "")))
            source.keys.setdefault(pattern or key, []).append(key)
    return sources


def list_loaded_keys(model: HFModel, keys: Iterable[str]) -> set[str]:
    """Those of the stored `keys` that `transformers` loads into `model`."""
    conversions = transformers_internals.get_model_conversion_mapping(model)
    sources = _find_sources(keys, model.state_dict(keep_vars=True), conversions, model.base_model_prefix)
    return {key for source in sources.values() for stored in source.keys.values() for key in stored}


def read_stored_headers(folder: Path) -> dict[str, TensorHeader]:
    """Dtype and shape of each tensor in the files that the model in `folder` is loaded from."""
    headers = read_headers(folder, _list_files(folder)).values()
    return {key: header for tensors in headers for key, header in tensors.items()}


def _keeps_rows_apart(converter: WeightConverter) -> bool:
    """Whether row i of the result depends only on row i of each tensor, or on the tensors of expert i."""

    def keeps(operation: Any) -> bool:
        if isinstance(operation, transformers_internals.Transpose):
            return min(operation.dim0, operation.dim1) > 0
        if isinstance(operation, MergeModulelist):
            return operation.dim == 0 and operation is converter.operations[0]
        return isinstance(operation, Concatenate) and operation.dim > 0

    return all(map(keeps, converter.operations))


def open_weights(folder: Path) -> dict[str, Any]:
    """The open file of each tensor in `folder`, by name. Uses `pread`, not `mmap`: mapped pages would count as this
    process's memory while the file is open."""
    fetch_weights(folder)
    opened = [safe_open(folder / name, framework="pt", backend="pread") for name in _list_files(folder)]
    return {name: file for file in opened for name in file.keys()}  # noqa: SIM118


def _list_files(folder: Path) -> list[str]:
    return [WEIGHTS] if (folder / WEIGHTS).is_file() else list_shards(folder)
