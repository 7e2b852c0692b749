"""The recurrent layers of hybrid models: keeps packed examples apart in them, and chooses their kernels.

`transformers` hands example boundaries only to kernels of other packages, and needs two of them, of which one must be
compiled. So the functions that mix tokens are replaced in the architecture's Python module, by ones that call them:

- a convolution once, with zeros between the examples;
- a scan (the gated delta rule, Mamba-2) once for each example; or once for all, with `cu_seqlens`, after the kernel of
  `flash-linear-attention` has passed its self-check;
- the indexer of Qwen4's sparse attention once for each sequence, since it takes the boundaries of only one.

A hook on the decoder finds the boundaries, and passes them down as an argument. Without it the functions are stock,
but for Mamba's fused layer.

Shapes: B sequences, T tokens of each, N = B * T, E examples, C channels, S tokens with the zeros between examples.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import torch

from lmray.models.architectures import get_architecture
from lmray.models.ops.transfer import copy_to_device

if TYPE_CHECKING:
    from lmray.models.types import HFModel

FLA = "fla"
CONVOLUTION = "causal_conv1d"
SCAN_PACKAGES = {"gated_delta_rule": FLA, "mamba2": "mamba_ssm"}
"""The import name of the package whose GPU kernel `transformers` uses for each kind of recurrent layer."""
_FUSED_MAMBA = "mamba2_split_conv1d_scan_combined"
"""Never run, even without boundaries: it needs `causal-conv1d` too, and reads `out_proj.weight` itself, which bypasses
that layer's adapter and fails on a quantized one."""
_BOUNDARIES = "lmray_boundaries"
"""The keyword argument that carries `Boundaries` from the decoder to its layers."""


@dataclass(frozen=True)
class RecurrentKernels:
    """The kernels that the recurrent layers of this process use."""

    uses_packages: bool = True
    """False: PyTorch's operators only, even where `transformers` finds a package."""
    varlen_device: str | None = None
    """The device type on which the gated delta rule is known to respect `cu_seqlens`. Nothing is assumed: an older
    `transformers` ignores them silently if the package fails to import."""


_kernels = RecurrentKernels()


def set_recurrent_kernels(kernels: RecurrentKernels) -> None:
    """Chooses the kernels for all models of this process, as `transformers` does when it is imported."""
    global _kernels
    _kernels = kernels


@contextmanager
def use_plain_kernels() -> Iterator[None]:
    """Within the block, recurrent layers use PyTorch's operators. The kernels of the packages run on GPUs only."""
    before = _kernels
    set_recurrent_kernels(RecurrentKernels(uses_packages=False))
    try:
        yield
    finally:
        set_recurrent_kernels(before)


class Boundaries:
    """Where the examples of a batch start, in its flattened tokens. Padding counts as an example."""

    def __init__(self, cu_seqlens_E: torch.Tensor, num_tokens: int):
        self.cu_seqlens_E = cu_seqlens_E
        """int32: the offset of each example, then N."""
        tokens_N = torch.arange(num_tokens, device=cu_seqlens_E.device, dtype=cu_seqlens_E.dtype)
        self.examples_N = torch.searchsorted(cu_seqlens_E[1:], tokens_N, right=True)
        """The index of each token's example."""

    @cached_property
    def offsets(self) -> list[int]:
        """`cu_seqlens_E` on the host. Waits for the device, once in a forward pass."""
        return self.cu_seqlens_E.tolist()


def isolate_recurrent_layers(model: HFModel) -> None:
    """Makes a hybrid `model` of the table of architectures keep examples apart where its `position_ids` restart. Leaves
    any other model as it is."""
    if not can_isolate(model):
        return
    decoder = model.get_decoder()
    namespace = vars(sys.modules[type(decoder).__module__])
    for name, replace in _REPLACEMENTS.items():
        if name in namespace and not isinstance(namespace[name], _Replacement):
            namespace[name] = _Replacement(namespace[name], replace)
    if _FUSED_MAMBA in namespace:
        namespace[_FUSED_MAMBA] = _skip_fused_mamba
    decoder.register_forward_pre_hook(_pass_boundaries, with_kwargs=True)


def can_isolate(model: HFModel) -> bool:
    """Whether `isolate_recurrent_layers` knows the recurrent layers of `model`. A model's own code may have others."""
    if get_architecture(model.config.model_type).recurrence is None:
        return False
    return type(model.config).__module__.startswith("transformers.") and not model.is_remote_code()


def _pass_boundaries(
    decoder: torch.nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[Any, dict[str, Any]]:
    positions = kwargs.get("position_ids")
    # Generation has a cache, and left padding a mask. Their positions say nothing about examples.
    is_generating = any(kwargs.get(name) is not None for name in ("cache", "past_key_values"))
    if positions is None or is_generating or kwargs.get("attention_mask") is not None:
        return args, kwargs

    positions_BT = positions
    if positions.dim() == 3:
        if len(positions) != 4:  # M-RoPE's time, height and width alone, of which many may be 0 in one image
            return args, kwargs
        positions_BT = positions[0]

    cu_seqlens_E = kwargs.get("cu_seq_lens_q")
    if cu_seqlens_E is None:
        is_start_BT = positions_BT == 0
        is_start_BT[:, 0] = True
        cu_seqlens_E = torch.cat([is_start_BT.flatten(), is_start_BT[0, :1]]).nonzero()[:, 0].int()
        if len(cu_seqlens_E) - 1 == len(positions_BT):  # each sequence is one example
            return args, kwargs

    boundaries = Boundaries(cu_seqlens_E, positions_BT.numel())
    kwargs[_BOUNDARIES] = boundaries
    if getattr(decoder.config, "ple_layer_ids", None):  # Qwen4's n-gram embeddings end where this index changes
        kwargs["seq_idx"] = boundaries.examples_N.view(positions_BT.shape)
    return args, kwargs


class _Replacement:
    """Stands in for a `stock` function of an architecture's module. With boundaries, `isolate` calls that function."""

    def __init__(self, stock: Callable[..., Any], isolate: Callable[..., Any] | None):
        self.stock = stock
        self._isolate: Any = isolate
        if isolate is not None:  # `torch.compile` would compile a layer anew for each set of example lengths
            self._isolate = torch.compiler.disable(isolate)

    @cached_property
    def plain(self) -> Callable[..., Any]:
        """The implementation in PyTorch behind `stock`, which the package `kernels` wraps in a module if installed."""
        function = self.stock
        if isinstance(function, torch.nn.Module):
            function = inspect.getclosurevars(inspect.unwrap(type(function).forward)).nonlocals["func"]
        return inspect.unwrap(function)

    def __call__(self, *args: object, **kwargs: object) -> Any:
        function = self.stock if _kernels.uses_packages else self.plain
        boundaries = kwargs.pop(_BOUNDARIES, None)
        if boundaries is None or self._isolate is None:
            return function(*args, **kwargs)
        for name in ("cu_seqlens", "seq_idx"):  # the implementations in PyTorch refuse or ignore them
            kwargs.pop(name, None)
        return self._isolate(function, boundaries, *args, **kwargs)


def _convolve_apart(
    convolve: Callable[..., torch.Tensor],
    boundaries: Boundaries,
    hidden_BCT: torch.Tensor,
    weight: torch.Tensor,
    *args: object,
    **kwargs: Any,
) -> torch.Tensor:
    """A causal convolution pads with zeros, so enough zeros before an example hide the one before it."""
    batch_size, num_channels, length = hidden_BCT.shape
    gap = (weight.shape[-1] - 1) * kwargs.get("dilation", 1)
    num_tokens = batch_size * length
    num_gaps = len(boundaries.cu_seqlens_E) - 2
    places_N = torch.arange(num_tokens, device=hidden_BCT.device) + gap * boundaries.examples_N

    spaced_SC = hidden_BCT.new_zeros(num_tokens + gap * num_gaps, num_channels)
    spaced_SC[places_N] = hidden_BCT.transpose(1, 2).flatten(0, 1)
    output_SC = convolve(spaced_SC[None].transpose(1, 2), weight, *args, **kwargs)[0].T
    return output_SC.index_select(0, places_N).unflatten(0, (batch_size, length)).transpose(1, 2)


def _apply_delta_rule_apart(
    scan: Callable[..., Any],
    boundaries: Boundaries,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    *,
    g: torch.Tensor,
    beta: torch.Tensor,
    **kwargs: object,
) -> tuple[torch.Tensor, None]:
    def run(q: torch.Tensor, k: torch.Tensor, v: torch.Tensor, g: torch.Tensor, beta: torch.Tensor) -> torch.Tensor:
        return scan(q, k, v, g=g, beta=beta, **kwargs)[0]

    inputs = (query, key, value, g, beta)
    if query.device.type != _kernels.varlen_device:
        return _run_each_example(run, boundaries, inputs), None
    kwargs["cu_seqlens"] = boundaries.cu_seqlens_E
    return run(*(tensor.flatten(0, 1)[None] for tensor in inputs)).reshape_as(value), None


def _scan_mamba_apart(
    scan: Callable[..., torch.Tensor],
    boundaries: Boundaries,
    hidden: torch.Tensor,
    dt: torch.Tensor,
    A: torch.Tensor,
    B: torch.Tensor,
    C: torch.Tensor,
    **kwargs: object,
) -> torch.Tensor:
    def run(hidden: torch.Tensor, dt: torch.Tensor, B: torch.Tensor, C: torch.Tensor) -> torch.Tensor:
        return scan(hidden, dt, A, B, C, **kwargs)

    return _run_each_example(run, boundaries, (hidden, dt, B, C))


def _skip_fused_mamba(*_args: object, **_kwargs: object) -> None:
    """None makes the layer run its convolution and its scan one after the other."""


def _run_each_example(
    run: Callable[..., torch.Tensor], boundaries: Boundaries, inputs: tuple[torch.Tensor, ...]
) -> torch.Tensor:
    """`run` on each example of `inputs` as a batch of its own. Inputs and result are (B, T, ...)."""
    lengths = [stop - start for start, stop in pairwise(boundaries.offsets)]
    columns = [tensor.flatten(0, 1)[None].split(lengths, dim=1) for tensor in inputs]
    outputs = [run(*example) for example in zip(*columns, strict=True)]
    return torch.cat(outputs, dim=1)[0].unflatten(0, inputs[0].shape[:2])


def _count_tokens_by_sequence(
    create_mask: Callable[..., torch.Tensor], boundaries: Boundaries, *, inputs_embeds: torch.Tensor, **kwargs: object
) -> torch.Tensor:
    """The masks of Qwen4's indexer for each sequence, stacked. Empty examples make them equally long."""
    batch_size, length = inputs_embeds.shape[:2]
    rows = [[] for _ in range(batch_size)]
    for offset in boundaries.offsets[:-1]:
        rows[offset // length].append(offset % length)
    width = max(map(len, rows)) + 1
    padded = torch.tensor([row + [length] * (width - len(row)) for row in rows])

    masks = []
    for cu_seqlens_E in copy_to_device(padded, inputs_embeds.device):
        kwargs["cu_seq_lens_q"] = cu_seqlens_E
        masks.append(create_mask(inputs_embeds=inputs_embeds[:1], **kwargs))
    return torch.stack(masks)


def _group_tokens_by_sequence(
    group: Callable[..., Any], _boundaries: Boundaries, states: torch.Tensor, masks: torch.Tensor, **kwargs: object
) -> tuple[torch.Tensor, None]:
    groups = [group(row[None], mask, **kwargs)[0] for row, mask in zip(states, masks, strict=True)]
    return torch.cat(groups), None


_REPLACEMENTS: dict[str, Callable[..., Any] | None] = {
    "causal_conv1d_fn": _convolve_apart,
    "torch_chunk_gated_delta_rule": _apply_delta_rule_apart,
    "mamba2_chunk_scan": _scan_mamba_apart,
    "create_compression_mask": _count_tokens_by_sequence,
    "prepare_compression_groups": _group_tokens_by_sequence,
    # Those of generation see one example a sequence, and only follow the choice of kernels.
    "causal_conv1d_update": None,
    "torch_recurrent_gated_delta_rule": None,
    "mamba2_selective_state_update": None,
}
"""The functions of an architecture's module that mix tokens, and what keeps examples apart in each."""
