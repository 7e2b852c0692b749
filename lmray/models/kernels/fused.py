"""Fused CPU kernels for LoRA training of Llama-like models: the same results with fewer passes over memory.

During a step, LoRA linear layers run in groups, RMSNorm, SwiGLU and attention use `lmray/models/ops`, and a micro-batch
is packed into one sequence without padding. Outside a step the model is stock `transformers` and `peft`. Only classes
with a parity test are patched.

Shapes: N tokens of a micro-batch, I inputs, E concatenated outputs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import torch
from peft import PeftModel, PeftType

from lmray.models.architectures import list_class_prefixes
from lmray.models.kinds import find_parts
from lmray.models.ops.lora_linear import LoraGroup, lora_linear, make_group
from lmray.models.ops.packed_attention import (
    HeadLayout,
    LengthGroup,
    make_length_groups,
    make_path_groups,
    packed_attention,
)
from lmray.models.ops.prefix_tree import PrefixTree
from lmray.models.ops.rms_norm import rms_norm
from lmray.models.ops.swiglu import swiglu
from lmray.models.peft_internals import LoraLinear

if TYPE_CHECKING:
    from lmray.models.types import HFModel

CLASS_PREFIXES = list_class_prefixes("fused_kernels")
MASKLESS = "lmray_packed"
"""An attention implementation unknown to `transformers`, which therefore builds no mask. It is never called."""


def find_unsupported_reason(model: torch.nn.Module) -> str | None:
    """The reason `model` with its adapter cannot use the fused kernels, or None. Needs no weights."""
    if not isinstance(model, PeftModel):
        return "the model's own weights are trained"
    if model.active_peft_config.peft_type != PeftType.LORA:
        return "an adapter other than LoRA"
    base: Any = model.get_base_model()
    trained = [param for name, param in base.named_parameters() if param.requires_grad and ".lora_" not in name]
    if any(len(parameter) > 1 for parameter in trained):  # a one-row score head runs unpatched
        return "weights besides LoRA's are trained"
    layers = [module for module in base.modules() if isinstance(module, LoraLinear)]
    parents = [
        module for module in _get_language_model(base).modules() if _get_module_kind(module) in ("Attention", "MLP")
    ]
    parts = [part for module in parents for part in module.children()]
    grouped = {layer for layer in parts if isinstance(layer, LoraLinear)}
    if not grouped or grouped != set(layers):
        return f"LoRA outside attention and MLP of {', '.join(CLASS_PREFIXES)}"
    if any(isinstance(part, torch.nn.Linear) for part in parts):
        return "LoRA on only some of the linear layers"
    if any(not isinstance(dropout, torch.nn.Identity) for layer in layers for dropout in layer.lora_dropout.values()):
        return "LoRA dropout"
    if any(layer.lora_variant for layer in layers):
        return "a variant of LoRA"
    config: Any = base.config.get_text_config()
    if getattr(config, "sliding_window", None) and getattr(config, "use_sliding_window", True):
        return "sliding-window attention"
    if config.hidden_act != "silu" or getattr(config, "attention_dropout", 0.0):
        return "an activation other than SiLU, or attention dropout"
    return None


def _get_language_model(base: HFModel) -> Any:
    return base.get_submodule(find_parts(base).decoder)


def _get_module_kind(module: torch.nn.Module) -> str | None:
    """The class name without its architecture prefix, such as `Attention`, `MLP` or `RMSNorm`; None if unsupported."""
    name = type(module).__name__
    return next((name.removeprefix(prefix) for prefix in CLASS_PREFIXES if name.startswith(prefix)), None)


class FusedKernels:
    """Patches a supported model with the fused kernels during training steps. It must already be on its device."""

    def __init__(self, model: torch.nn.Module):
        self.base: Any = _get_language_model(model.get_base_model())  # type: ignore[operator]
        self.length_groups: tuple[LengthGroup, ...] = ()
        self.is_adapter_enabled = True
        self.is_active = False
        makers = {"Attention": self._make_attention, "MLP": self._make_mlp, "RMSNorm": _make_norm}
        module_makers = [(module, makers.get(_get_module_kind(module) or "")) for module in self.base.modules()]
        self.forwards = {module: make(module) for module, make in module_makers if make is not None}

    @contextmanager
    def activate(self, position_ids_1N: torch.Tensor, tree: PrefixTree | None = None) -> Iterator[None]:
        """Runs the model fused within the block, on one packed sequence whose examples each start at position 0, or on
        its prefix `tree` of one row."""
        if tree is not None:
            self.length_groups = make_path_groups(tree.paths)
        else:
            starts = torch.nonzero(position_ids_1N[0] == 0)[:, 0].tolist()
            ends = [*starts[1:], position_ids_1N.shape[1]]
            self.length_groups = make_length_groups([end - start for start, end in zip(starts, ends, strict=True)])
        with self.reactivate():
            yield

    @contextmanager
    def reactivate(self) -> Iterator[None]:
        """`activate` with the last packed sequence, for recomputation under gradient checkpointing."""
        attention = self.base.config._attn_implementation
        was_active = self.is_active
        self.base.config._attn_implementation = MASKLESS
        self.is_active = True
        for module, forward in self.forwards.items():
            module.forward = forward
        try:
            yield
        finally:
            self.base.config._attn_implementation = attention
            self.is_active = was_active
            for module in self.forwards:
                del module.forward

    @contextmanager
    def disable_adapter(self) -> Iterator[None]:
        """Disables LoRA within the block, for forward passes without gradient."""
        self.is_adapter_enabled = False
        try:
            yield
        finally:
            self.is_adapter_enabled = True

    def _make_attention(self, module: Any) -> Callable[..., Any]:
        qkv = self._make_linear(module.q_proj, module.k_proj, module.v_proj)
        out = self._make_linear(module.o_proj)
        width = module.head_dim
        heads = HeadLayout(module.q_proj.out_features // width, module.k_proj.out_features // width, module.scaling)

        def forward(
            hidden_states: torch.Tensor, position_embeddings: tuple[torch.Tensor, torch.Tensor], **_: object
        ) -> tuple[torch.Tensor, None]:
            cos_1ND, sin_1ND = position_embeddings
            attended_NE = packed_attention(qkv(hidden_states[0]), (cos_1ND[0], sin_1ND[0]), self.length_groups, heads)
            return out(attended_NE)[None], None

        return forward

    def _make_mlp(self, module: Any) -> Callable[..., Any]:
        gate_up = self._make_linear(module.gate_proj, module.up_proj)
        down = self._make_linear(module.down_proj)
        return lambda hidden: down(swiglu(gate_up(hidden[0])))[None]

    def _make_linear(self, *layers: Any) -> Callable[[torch.Tensor], torch.Tensor]:
        """One function that computes all of `layers`, which share an input."""
        group, factors = _group_layers(*layers)
        return lambda x_NI: lora_linear(x_NI, group, factors) if self.is_adapter_enabled else group.forward_base(x_NI)


def _make_norm(module: Any) -> Callable[..., Any]:
    return lambda hidden: rms_norm(hidden, module.weight, module.variance_epsilon)


def _group_layers(*layers: Any) -> tuple[LoraGroup, Sequence[torch.Tensor]]:
    """Groups `layers`, which share an input, and returns their LoRA factors. Their frozen weights become views into the
    group, so that nothing is stored twice."""
    bases = [layer.base_layer for layer in layers]
    factors: Sequence[torch.Tensor] = [
        weight for layer in layers for weight in (layer.lora_A["default"].weight, layer.lora_B["default"].weight)
    ]
    group = make_group(
        [base.weight for base in bases],
        [base.bias for base in bases],
        ranks=[len(a_rI) for a_rI in factors[::2]],
        scales=[layer.scaling["default"] for layer in layers],
    )
    for base, rows in zip(bases, group.stacked_MI[: group.num_outputs].split(group.sizes), strict=True):
        base.weight.data = rows
    return group, factors
