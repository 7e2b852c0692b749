"""LoRA with its scale and its sums folded into matmuls, for any architecture and device.

PEFT computes y = W x + s B A x with a cast of each factor, and a multiplication and a sum as large as the output. Here
all factors are cast and scaled together, once per micro-batch, and a matmul accumulates into the result of another. W x
comes last, so gradient checkpointing, which stops at a layer's last saved tensor, does not recompute the last one.

Shapes: N tokens, I inputs, O outputs, R rank.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch.distributed.tensor import DTensor

from lmray.models.layers import find_decoder_layers
from lmray.models.patches import Patches
from lmray.models.peft_internals import is_plain_lora
from lmray.models.precision import get_compute_dtype
from lmray.torch_internals import copy_scaled, has_forward_hooks

ADAPTER_NAME = "default"


class FoldedLora:
    """Patches the plain LoRA layers in the decoder layers of `model`. Others, such as DoRA's, stay PEFT's."""

    def __init__(self, model: torch.nn.Module):
        modules = (module for layer in find_decoder_layers(model) for module in layer.modules())
        self.layers: list[Any] = [module for module in modules if _can_fold(module)]
        self.patches = Patches({(layer, "forward"): partial(self._forward, layer) for layer in self.layers})
        self._unsharded = [layer for layer in self.layers if not isinstance(_get_weights(layer)[0], DTensor)]
        """FSDP2 gathers a weight, and reduces its gradient, around its decoder layer: it cannot be cast ahead."""
        self._dtype = get_compute_dtype(model)
        self._factors: dict[torch.nn.Module, Sequence[torch.Tensor]] = {}
        """A and s B in the compute dtype. They outlive the block of `activate`, for recomputation."""

    @contextmanager
    def activate(self) -> Iterator[None]:
        """Runs the layers folded within the block, with the weights that they have at its start."""
        is_nested = any("forward" in vars(layer) for layer in self.layers[:1])  # the outer block's factors stay
        if (layers := self._unsharded) and not is_nested:
            self._factors = {}
            weights = [weight for layer in layers for weight in _get_weights(layer)]
            scales = [scale for layer in layers for scale in (1.0, layer.scaling[ADAPTER_NAME])]
            cast: Any = _ScaleAndCast.apply(scales, self._dtype, *weights)
            self._factors = {layer: cast[2 * index : 2 * index + 2] for index, layer in enumerate(layers)}
        with self.patches.activate():
            yield

    def _forward(self, layer: Any, x: torch.Tensor) -> torch.Tensor:
        base = layer.base_layer
        if layer.disable_adapters:
            return base(x)
        a_RI, b_OR = self._factors.get(layer) or self._read_gathered(layer)
        x_NI = x.to(self._dtype).reshape(-1, x.shape[-1])
        dropout = layer.lora_dropout[ADAPTER_NAME]
        if x_NI.requires_grad and isinstance(dropout, torch.nn.Identity):
            x_NI, u_NR = _ProjectDown.apply(x_NI, a_RI)  # type: ignore[misc]
        else:
            u_NR = torch.mm(dropout(x_NI), a_RI.T)
        if type(base) is torch.nn.Linear and base.weight.dtype == self._dtype and not has_forward_hooks(base):
            y_NO = torch.nn.functional.linear(u_NR, b_OR, base.bias).addmm_(x_NI, base.weight.T)
        else:
            y_NO = torch.addmm(base(x_NI.view_as(x)).flatten(0, -2), u_NR, b_OR.T)
        return y_NO.view(*x.shape[:-1], y_NO.shape[1])

    def _read_gathered(self, layer: Any) -> tuple[torch.Tensor, torch.Tensor]:
        a_RI, b_OR = _get_weights(layer)
        return a_RI.to(self._dtype), (b_OR * layer.scaling[ADAPTER_NAME]).to(self._dtype)


def _can_fold(module: Any) -> bool:
    """Factors with hooks must be called as modules: ZeRO-3 gathers their weights in one."""
    if not is_plain_lora(module) or module.active_adapters != [ADAPTER_NAME]:
        return False
    a = module.lora_A[ADAPTER_NAME]
    b = module.lora_B[ADAPTER_NAME]
    return b.bias is None and not has_forward_hooks(a) and not has_forward_hooks(b)


def _get_weights(layer: Any) -> tuple[torch.Tensor, torch.Tensor]:
    return layer.lora_A[ADAPTER_NAME].weight, layer.lora_B[ADAPTER_NAME].weight


def _scale_and_cast(
    tensors: Sequence[torch.Tensor], scales: Sequence[float], dtypes: Sequence[torch.dtype]
) -> list[torch.Tensor]:
    results = [torch.empty_like(tensor, dtype=dtype) for tensor, dtype in zip(tensors, dtypes, strict=True)]
    copy_scaled(results, tensors, scales)
    return results


class _ScaleAndCast(torch.autograd.Function):
    """Each weight in `dtype` times its scale, in a few launches for all. An unused weight gets no gradient."""

    @staticmethod
    def forward(ctx: Any, scales: Sequence[float], dtype: torch.dtype, *weights: torch.Tensor) -> Any:
        ctx.set_materialize_grads(False)
        ctx.scales = scales
        ctx.dtypes = [weight.dtype for weight in weights]
        return tuple(_scale_and_cast(weights, scales, [dtype] * len(weights)))

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> Any:
        used = [index for index, grad in enumerate(grads) if grad is not None]
        columns = ([values[index] for index in used] for values in (grads, ctx.scales, ctx.dtypes))
        results = dict(zip(used, _scale_and_cast(*columns), strict=True))
        return None, None, *(results.get(index) for index in range(len(grads)))


class _ProjectDown(torch.autograd.Function):
    """x and A x. The base layer reads x from here, so that its gradient passes through here too, and a matmul adds the
    adapter's to it."""

    @staticmethod
    def forward(ctx: Any, x_NI: torch.Tensor, a_RI: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        ctx.save_for_backward(x_NI, a_RI)
        return x_NI.view_as(x_NI), torch.mm(x_NI, a_RI.T)

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        x_NI, a_RI = ctx.saved_tensors
        dx_NI, du_NR = grads
        return dx_NI.addmm_(du_NR, a_RI), torch.mm(du_NR.T, x_NI)  # dx is the base layer's, and nothing else holds it
