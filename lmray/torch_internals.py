"""Every private name of PyTorch that lmray uses, because PyTorch has no public one for it.

`tests/unit/test_torch_internals.py` probes them: run it first when PyTorch is upgraded.

Shapes: N rows, I inputs, O outputs, E groups.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import timedelta
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from torch._subclasses.fake_tensor import FakeTensorMode as FakeTensorMode
from torch.utils._python_dispatch import TorchDispatchMode as TorchDispatchMode
from torch.utils._pytree import tree_map_only as tree_map_only

Call = Callable[..., Any]

ATTENTION_OPERATORS = (
    "torch_attn::_varlen_attn",
    "aten::_scaled_dot_product_flash_attention",
    "aten::_scaled_dot_product_efficient_attention",
    "aten::_scaled_dot_product_cudnn_attention",
    "aten::_scaled_dot_product_flash_attention_for_cpu",
)
"""The names of the fused attention kernels."""
MIN_ONEDNN_BYTES = 2**20
"""For a smaller weight and few rows, a call of oneDNN costs more than its faster kernel saves."""


# Modules


def list_forward_hooks(module: torch.nn.Module) -> list[Call]:
    return list(module._forward_hooks.values())


def list_forward_pre_hooks(module: torch.nn.Module) -> list[Call]:
    return list(module._forward_pre_hooks.values())


def has_forward_hooks(module: torch.nn.Module) -> bool:
    """Whether a hook runs before or after the module's `forward`."""
    return bool(module._forward_hooks or module._forward_pre_hooks)


def get_eager_call(module: torch.nn.Module) -> Call:
    """The module's `forward` with its hooks, never compiled."""
    return module._call_impl


def get_current_call(module: torch.nn.Module) -> Call:
    """What calling the module runs now."""
    return module._compiled_call_impl or module._call_impl


@contextmanager
def replace_calls(modules: Sequence[torch.nn.Module], calls: Sequence[Call]) -> Iterator[None]:
    """Within the block, calling a module runs its entry of `calls`, in the way of `Module.compile`."""
    originals = [module._compiled_call_impl for module in modules]
    for module, call in zip(modules, calls, strict=True):
        module._compiled_call_impl = call
    try:
        yield
    finally:
        for module, call in zip(modules, originals, strict=True):
            module._compiled_call_impl = call


@contextmanager
def replace_children(module: torch.nn.Module, children: Mapping[str, torch.nn.Module]) -> Iterator[None]:
    """Within the block, `module` has `children` in place of its own. Unlike `setattr`, this runs no hook."""
    originals = {name: module._modules[name] for name in children}
    module._modules.update(children)
    try:
        yield
    finally:
        module._modules.update(originals)


def list_parameter_names(module: torch.nn.Module) -> list[str]:
    """The module's own parameters in order, including those that are None."""
    return list(module._parameters)


def reorder_parameters(module: torch.nn.Module, names: Sequence[str]) -> None:
    """Puts the parameters `names` first, in that order."""
    module._parameters = {name: module._parameters[name] for name in names} | module._parameters


def is_persistent_buffer(module: torch.nn.Module, name: str) -> bool:
    return name not in module._non_persistent_buffers_set


# Tensors and operators


def was_changed_in_place(tensor: torch.Tensor) -> bool:
    return tensor._version > 0


def mutates_arguments(operator: torch._ops.OpOverload) -> bool:
    return operator._schema.is_mutable


def copy_scaled(targets: list[torch.Tensor], sources: Sequence[torch.Tensor], scales: Sequence[float]) -> None:
    """Sets each target to its source times its scale, with two calls for all of them."""
    torch.ops.aten._foreach_copy_(targets, list(sources))
    torch.ops.aten._foreach_mul_.ScalarList(targets, list(scales))


def multiply_groups(x_NI: torch.Tensor, weight_EIO: torch.Tensor, ends_E: torch.Tensor) -> torch.Tensor:
    """`torch.nn.functional.grouped_mm`, which torch 2.9 lacks."""
    return torch._grouped_mm(x_NI, weight_EIO, offs=ends_E)  # type: ignore[attr-defined]


# Unlike `scaled_dot_product_attention`, these return and take the log-sum-exp.
cpu_flash_attention = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu
cpu_flash_attention_backward = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu_backward


def compute_softmax_gradient(gradient: torch.Tensor, probabilities: torch.Tensor) -> torch.Tensor:
    """The gradient of the scores of a softmax over the last dimension, from that of its `probabilities`."""
    return torch.ops.aten._softmax_backward_data(gradient, probabilities, -1, probabilities.dtype)


def pack_linear_weight(weight_OI: torch.Tensor) -> torch.Tensor:
    """The weight in oneDNN's blocked layout, for `apply_packed_linear`."""
    return torch.ops.mkldnn._reorder_linear_weight(weight_OI)


def apply_packed_linear(x_NI: torch.Tensor, packed: torch.Tensor, bias_O: torch.Tensor | None) -> torch.Tensor:
    return torch.ops.mkldnn._linear_pointwise(x_NI, packed, bias_O, "none", [], "")


def multiply(x_NI: torch.Tensor, weight_IO: torch.Tensor) -> torch.Tensor:
    """`torch.mm`, for callers that need neither autograd nor autocast.

    PyTorch multiplies float32 with MKL, which on an AMD processor with AVX-512 reaches half of oneDNN's speed."""
    is_cpu_float32 = x_NI.is_cpu and x_NI.dtype == weight_IO.dtype == torch.float32
    if is_cpu_float32 and len(x_NI) and weight_IO.nbytes >= MIN_ONEDNN_BYTES and _is_onednn_faster():
        return apply_packed_linear(x_NI, weight_IO.T, None)  # it takes an ordinary weight too
    return torch.mm(x_NI, weight_IO)


@cache
def _is_onednn_faster() -> bool:
    return torch.backends.mkldnn.is_available() and has_mkl_and_avx512("AuthenticAMD")


def raise_recompile_limit(limit: int) -> None:
    """Lets `torch.compile` make at least `limit` variants of a function."""
    config: Any = import_module("torch._dynamo.config")  # which takes a second
    config.recompile_limit = max(config.recompile_limit, limit)


# Devices


def has_mkl_and_avx512(vendor: str) -> bool:
    """Whether MKL runs on a processor of `vendor` with AVX-512. MKL chooses its kernels by both."""
    if not torch.backends.mkl.is_available() or torch.backends.cpu.get_cpu_capability() != "AVX512":
        return False
    cpuinfo = Path("/proc/cpuinfo")
    return cpuinfo.is_file() and vendor in cpuinfo.read_text(encoding="utf-8")


def has_onednn_bfloat16() -> bool:
    return torch.ops.mkldnn._is_mkldnn_bf16_supported()


def detect_cpu_bfloat16() -> str | None:
    """The name of this CPU's instructions for bfloat16, if it has any."""
    if torch.cpu._is_amx_tile_supported():
        return "AMX"
    return "AVX512-BF16" if torch.cpu._is_avx512_bf16_supported() else None


def get_allocator_settings() -> str:
    """The settings that the GPU's allocator was given from Python; empty on a torch that does not tell."""
    get_settings = getattr(torch._C, "_accelerator_getAllocatorSettings", None)
    return "" if get_settings is None else get_settings()


def set_allocator_settings(settings: str) -> None:
    if hasattr(torch._C, "_accelerator_setAllocatorSettings"):
        torch._C._accelerator_setAllocatorSettings(settings)
    else:  # torch 2.9
        torch.cuda.memory._set_allocator_settings(settings)


# Distributed training


def get_group_timeout(group: torch.distributed.ProcessGroup, device_type: str) -> timedelta | None:
    """The timeout of the group's backend for `device_type`, if that backend has one."""
    options = getattr(group._get_backend(torch.device(device_type)), "options", None)
    return getattr(options, "_timeout", None)
