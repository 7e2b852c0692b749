"""Compares a GPU-only kernel with the plain implementation, on the device that will use it.

A small random model computes loss and gradients for a packed batch three times: plainly in float32, plainly in the
run's dtype, and with the kernel. The second gives the rounding error that the third may have.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from copy import deepcopy
from typing import TYPE_CHECKING, Any

import torch
from transformers import AutoConfig, AutoModelForCausalLM

from lmray.models.kernels.packing_support import AttentionTraits
from lmray.models.kernels.recurrent import isolate_recurrent_layers
from lmray.models.precision import cast_weights, mixed_precision
from lmray.models.quiet import quiet

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedModel

    from lmray.models.types import HFModel

VOCAB_SIZE = 256
WINDOW = 5
"""The sliding window of the check. It is so short that one token more or less changes far more than rounding does."""
MARGIN = 4.0
"""Two correct computations round independently, so one may err this many times as much as the other."""
MAX_COMPARED_ELEMENTS = 2**22
"""Larger weights get no gradient, to save memory; the gradients of the weights before them pass through them."""
_TOKENS: dict[str, Any] = {"vocab_size": VOCAB_SIZE, "pad_token_id": None, "bos_token_id": 1, "eos_token_id": 2}
_RECURRENT_SIZES = {
    "gated_delta_rule": (
        "qwen3_5_text",
        "linear_num_key_heads linear_num_value_heads linear_key_head_dim linear_value_head_dim linear_conv_kernel_dim",
    ),
    "mamba2": ("nemotron_h", "mamba_num_heads mamba_head_dim ssm_state_size n_groups conv_kernel chunk_size"),
}
"""For each kind of recurrent layer, an architecture that has it, and the config fields of its sizes."""

ComputeLosses = Callable[[Any], torch.Tensor]
"""A model's loss for each supervised token of the batch."""
Results = dict[str, torch.Tensor]


def make_attention_config(traits: AttentionTraits) -> Any:
    """A sliding and a full attention layer with the heads of `traits`, in an architecture that has its other traits."""
    sizes: dict[str, Any] = {
        **_TOKENS,
        "hidden_size": 8 * traits.num_heads,
        "intermediate_size": 8 * traits.num_heads,
        "num_hidden_layers": 2,
        "num_attention_heads": traits.num_heads,
        "num_key_value_heads": traits.num_kv_heads,
        "head_dim": traits.head_dim,
        "sliding_window": WINDOW,
    }
    if traits.has_sinks:  # with one expert, rounding cannot change the routing
        return AutoConfig.for_model(
            "gpt_oss", **sizes, num_local_experts=1, num_experts_per_tok=1, experts_implementation="eager"
        )
    softcap = traits.softcap and 2.0  # one that changes these small scores
    return AutoConfig.for_model(
        "gemma2", **sizes, query_pre_attn_scalar=2 * traits.head_dim, attn_logit_softcapping=softcap
    )


def make_recurrent_config(config: PreTrainedConfig, recurrence: str) -> PreTrainedConfig:
    """One recurrent layer with the heads of the text model `config`, which its kernels are compiled for."""
    model_type, names = _RECURRENT_SIZES[recurrence]
    layer = {"num_hidden_layers": 1, "layer_types": ["linear_attention"]}
    small = AutoConfig.for_model(model_type, **_TOKENS, **layer, hidden_size=64, intermediate_size=64)
    small.update({name: getattr(config, name) for name in names.split()})
    return small


def make_one_layer_config(config: PreTrainedConfig) -> PreTrainedConfig:
    """The decoder of `config` with one layer and a small vocabulary. Its widths stay: kernels are compiled for them."""
    config = config.get_text_config()
    changes = {**_TOKENS, "num_hidden_layers": 1}
    changes |= {
        name: values[:1] for name in ("layer_types", "no_rope_layers") if (values := getattr(config, name, None))
    }
    if changes.get("layer_types") == ["linear_attention"]:  # it has no RoPE, and its kernels have their own check
        changes["layer_types"] = ["full_attention"]
    small = deepcopy(config)
    small.update(changes)
    return small


def find_mismatch(
    config: PreTrainedConfig,
    compute_plain: ComputeLosses,
    compute_fast: ComputeLosses,
    *,
    activate: Callable[[Any], AbstractContextManager[object]] = lambda model: nullcontext(),
    dtype: str,
    device: str,
) -> str | None:
    """What `compute_fast` gets wrong within `activate`, for a random model of `config`; None if nothing."""
    model = _make_random_model(config, getattr(torch, dtype), device)
    exact = _run(cast_weights(model, torch.float32), compute_plain)
    plain = _run(cast_weights(model, getattr(torch, dtype)), compute_plain)
    with activate(model):
        fast = _run(model, compute_fast)
    allowed = MARGIN * max(*_measure_errors(plain, exact).values(), 64 * torch.finfo(torch.float32).eps)
    wrong = {name: error for name, error in _measure_errors(fast, exact).items() if not error <= allowed}
    if not wrong:
        return None
    name = next(iter(wrong))
    return f"{name} differs by {wrong[name]:.2g} of its norm, where rounding explains {allowed:.2g}"


def _make_random_model(config: PreTrainedConfig, dtype: torch.dtype, device: str) -> PreTrainedModel:
    """A model with random weights whose activations are of order one, so that attention is far from uniform."""
    with quiet(), torch.device(device):
        model: Any = AutoModelForCausalLM.from_config(config, dtype=dtype, attn_implementation="eager")
    isolate_recurrent_layers(model)
    for name, weight in model.named_parameters():
        weight.requires_grad_(weight.numel() <= MAX_COMPARED_ELEMENTS)
        if weight.dim() > 1:
            torch.nn.init.normal_(weight, std=weight.shape[-1] ** -0.5)
        if name.endswith("A_log"):  # a recurrent state that fades at once would hide a leak into the next example
            torch.nn.init.constant_(weight, -3.0)
    return model.eval()


def _run(model: HFModel, compute: ComputeLosses) -> Results:
    weights = {name: weight for name, weight in model.named_parameters() if weight.requires_grad}
    with mixed_precision(model):
        losses_N = compute(model)
    gradients = torch.autograd.grad(losses_N.sum(), list(weights.values()))
    named = {f"the gradient of `{name}`": gradient for name, gradient in zip(weights, gradients, strict=True)}
    return {"the loss": losses_N.detach(), **named}


def _measure_errors(found: Mapping[str, torch.Tensor], exact: Mapping[str, torch.Tensor]) -> dict[str, float]:
    errors = [(found[name].float() - value).norm() / value.norm().clamp(min=1e-20) for name, value in exact.items()]
    return dict(zip(exact, torch.stack(errors).tolist(), strict=True))
