"""A GPU that is none: tensors on device `pretended` compute on the CPU, and refuse to be mixed with tensors there.

What runs on it asks for every tensor where a real GPU needs it. To be imported in a process of its own: PyTorch takes
one such device, for good. Differs from a GPU in: no streams, no pinned memory, and products in the types they are given
in, for autocast leaves it alone. `SYNCS` lists the operations at which a GPU would make the host wait.
"""

from __future__ import annotations

import traceback
from pathlib import Path
from typing import Any

import torch
import torch.utils._device
from torch.utils import backend_registration
from torch.utils._pytree import tree_leaves, tree_map

DEVICE = "pretended:0"
MAY_MIX = ("aten::copy_", "aten::index.Tensor")
"""What takes tensors of the CPU beside those of a GPU."""
FACTORIES = ("eye", "eye.m", "arange", "arange.start", "arange.start_step", "linspace", "randperm")
"""What PyTorch would make as an empty tensor that it then enlarges, which a wrapper cannot follow."""
READS = ("_local_scalar_dense", "is_nonzero", "equal", "nonzero", "masked_select", "bincount", "_unique2", "unique_dim")
"""Operators whose result, or its shape, the host must read from the device."""
INDEXING = ("index", "index_put", "index_put_", "_index_put_impl_")
SYNCS: list[str] = []
"""Each host synchronization so far, as `OPERATOR at FILE:LINE`."""


class _Module(backend_registration._DummyBackendModule):
    def get_amp_supported_dtype(self) -> list[torch.dtype]:
        return [torch.bfloat16, torch.float16]


class Pretended(torch.Tensor):
    """A tensor on the device; `held` has its numbers."""

    held: torch.Tensor
    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]

    @staticmethod
    def __new__(cls, real: torch.Tensor) -> Pretended:
        facts: dict[str, Any] = {"strides": real.stride(), "storage_offset": real.storage_offset()}
        with torch.inference_mode(False):  # or it could not be the view of an earlier tensor
            made = torch.Tensor._make_wrapper_subclass(
                cls, real.size(), dtype=real.dtype, device=torch.device(DEVICE), **facts
            )
        made.held = real
        return made

    @classmethod
    def __torch_dispatch__(cls, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if op.overloadpacket is torch.ops.aten.to:  # in inference mode it arrives whole, with the device as an argument
            return op.decompose(*args, **(kwargs or {}))
        return _run(op, args, kwargs or {})

    def tolist(self) -> Any:
        _record_sync("tolist")
        return self.held.tolist()

    def numpy(self, **_: Any) -> Any:
        raise TypeError("can't convert a tensor on a GPU to numpy")


def _run(op: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    found = [one for one in tree_leaves((args, kwargs)) if isinstance(one, torch.Tensor)]
    there = {id(one.held): one for one in found if isinstance(one, Pretended)}
    target = kwargs.get("device")
    if _synchronizes(op, args, kwargs):
        _record_sync(op.name())
    if target is not None:
        stays = torch.device(target).type == torch.device(DEVICE).type
        kwargs = kwargs | {"device": "cpu" if stays else target}
    else:
        stays = bool(there)
        _check_together(op.name(), found)
    given = tree_map(lambda one: one.held if isinstance(one, Pretended) else one, (args, kwargs))
    made = op(*given[0], **given[1])
    if not op._schema.returns:
        return None
    if op._schema.name.endswith("_"):  # in place
        return args[0]
    if not stays:
        return made

    def returned(one: Any) -> Any:
        if not isinstance(one, torch.Tensor) or isinstance(one, Pretended):
            return one
        return there[id(one)] if id(one) in there else Pretended(one)

    return tree_map(returned, made)


def _synchronizes(op: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    """Whether CUDA would: to read values, to index by a mask or from the CPU, or for a blocking copy either way."""
    name = op._schema.name.removeprefix("aten::")
    if name in ("_to_copy", "copy_"):
        source, target = (args[1], args[0].device) if name == "copy_" else (args[0], kwargs.get("device"))
        if target is None or not isinstance(source, torch.Tensor) or source.device.type == torch.device(target).type:
            return False
        return not (source.is_cpu and (kwargs.get("non_blocking") or args[2:] == (True,)))
    if name in INDEXING:
        return any(index is not None and (index.dtype == torch.bool or index.is_cpu) for index in args[1])
    return name in READS or (op.name() == "aten::repeat_interleave.Tensor" and kwargs.get("output_size") is None)


def _record_sync(name: str) -> None:
    frames = [frame for frame in traceback.extract_stack() if frame.filename != __file__]
    callers = [f"{Path(one.filename).name}:{one.lineno}" for one in frames if "torch" not in Path(one.filename).parts]
    SYNCS.append(f"{name} at {callers[-1] if callers else 'the backward pass'}")


def _check_together(name: str, found: list[torch.Tensor]) -> None:
    elsewhere = [tuple(one.shape) for one in found if not isinstance(one, Pretended) and one.dim()]
    if elsewhere and name not in MAY_MIX and any(isinstance(one, Pretended) for one in found):
        raise RuntimeError(f"{name}: tensors of shapes {elsewhere} are on the CPU, others on the GPU")


def _tensor(data: Any, *, device: Any = None, **how: Any) -> torch.Tensor:
    return _MAKE(data, **how) if device is None else _MAKE(data, device="cpu", **how).to(device)


backend_registration._setup_privateuseone_for_python_backend("pretended", backend_module=_Module())
_ALL, _AUTOCAST, _ATEN = (torch.library.Library(name, "IMPL") for name in ("_", "_", "aten"))
_ALL.fallback(lambda _, op, *args, **kwargs: _run(op, args, kwargs), "PrivateUse1", with_keyset=True)
_AUTOCAST.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
for _name in FACTORIES:
    _function, _, _overload = _name.partition(".")
    _op = getattr(getattr(torch.ops.aten, _function), _overload or "default")
    _ATEN.impl(_name, lambda *args, op=_op, **kwargs: _run(op, args, kwargs), "PrivateUse1")
torch.utils._device._device_constructors()  # a list of functions, made before one of them is replaced
_MAKE, torch.tensor = torch.tensor, _tensor
