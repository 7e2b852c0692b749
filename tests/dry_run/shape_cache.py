"""Remembers the shapes that an operator gave for fake tensors, and makes the same again without running it.

PyTorch derives most shapes in Python, at milliseconds each, and its own cache cannot be handed to another process.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import torch
from torch._subclasses.fake_tensor import FakeTensor, FakeTensorMode

SCALARS = (type(None), bool, int, float, str, torch.dtype, torch.device)


class _NotCachedError(Exception):
    """An argument or a result is of a type that the cache does not know."""


class _Input(NamedTuple):
    """A result that is an input, as of an in-place operator."""

    number: int


class _Output(NamedTuple):
    shape: tuple[int, ...]
    stride: tuple[int, ...]
    offset: int
    dtype: torch.dtype
    device: torch.device
    viewed: int | None
    """The number of the input whose storage it shares."""


class ShapeCache:
    def __init__(self, mode: FakeTensorMode):
        self._mode = mode
        self._attributes: dict[torch.device, dict[str, Any]] = {}
        self.entries: dict[Hashable, Any] = {}
        """Can be pickled."""

    def run(self, op, args, kwargs, inputs: Sequence[torch.Tensor]):
        """`op(*args, **kwargs)` on fake tensors. `inputs`: the tensors among the arguments."""
        changes_shape = torch.Tag.inplace_view in op.tags or "out" in kwargs
        if op.namespace != "aten" or changes_shape or torch.is_inference_mode_enabled():
            return self._run_fake(op, args, kwargs)
        try:
            storages = _list_storages(inputs)
            aliases = tuple(map(storages.index, storages))
            key = op.name(), _describe(args), _describe(tuple(kwargs.items())), aliases, torch.get_default_dtype()
        except _NotCachedError:
            return self._run_fake(op, args, kwargs)

        if key in self.entries:
            with torch._C._DisableTorchDispatch(), torch._C.DisableTorchFunction():
                return self._make(self.entries[key], inputs)

        result = self._run_fake(op, args, kwargs)
        with suppress(_NotCachedError):
            self.entries[key] = _record(result, inputs, is_view=op.is_view)
        return result

    def _run_fake(self, op, args, kwargs):
        with self._mode:
            return op(*args, **kwargs)

    def _make(self, entry: Any, inputs: Sequence[torch.Tensor]) -> Any:
        if isinstance(entry, _Input):
            return inputs[entry.number]
        if isinstance(entry, _Output):
            meta = torch.empty_strided(entry.shape, entry.stride, dtype=entry.dtype, device="meta")
            if entry.viewed is not None:
                meta.set_(inputs[entry.viewed].untyped_storage(), entry.offset, entry.shape, entry.stride)
            return self._wrap(meta, entry.device)
        if isinstance(entry, (list, tuple)):
            return type(entry)(self._make(item, inputs) for item in entry)
        return entry

    def _wrap(self, meta: torch.Tensor, device: torch.device) -> FakeTensor:
        """`FakeTensor(mode, meta, device)`, without the checks that take a third of a dry run's time."""
        if device not in self._attributes:
            self._attributes[device] = vars(FakeTensor(self._mode, meta, device))
        tensor = torch.Tensor._make_subclass(FakeTensor, meta, dispatch_device=True, device_for_backend_keys=device)
        vars(tensor).update(self._attributes[device])
        return tensor


def _list_storages(tensors: Sequence[torch.Tensor]) -> list[int]:
    return [tensor.untyped_storage()._cdata for tensor in tensors]


def _describe(value: Any) -> Hashable:
    if isinstance(value, torch.Tensor):
        return tuple(value.shape), value.stride(), value.storage_offset(), value.dtype, value.device
    if isinstance(value, (list, tuple)):
        return tuple(map(_describe, value))
    if isinstance(value, SCALARS):
        return type(value).__name__, value  # 1 equals 1.0, but gives another dtype
    if isinstance(value, (torch.layout, torch.memory_format)):
        return str(value)
    raise _NotCachedError


def _record(result: Any, inputs: Sequence[torch.Tensor], *, is_view: bool) -> Any:
    if isinstance(result, SCALARS):
        return result
    if type(result) in (list, tuple):
        return type(result)(_record(item, inputs, is_view=is_view) for item in result)
    if not isinstance(result, FakeTensor):
        raise _NotCachedError

    for number, tensor in enumerate(inputs):
        if tensor is result:
            return _Input(number)

    storages = _list_storages(inputs)
    storage = result.untyped_storage()
    viewed = storages.index(storage._cdata) if storage._cdata in storages else None
    if viewed is None and (is_view or storage.nbytes() != result.nbytes):
        raise _NotCachedError
    return _Output(tuple(result.shape), result.stride(), result.storage_offset(), result.dtype, result.device, viewed)
