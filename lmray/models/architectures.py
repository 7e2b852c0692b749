"""Supported features by model architecture: the one table behind the checks in the code and the matrix in the docs.

An architecture that is not listed still trains and generates with the stock `transformers` code. A listed feature may
have further conditions (no sliding window, no biases, ...), which the feature checks itself.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

Feature = Literal[
    "fused_kernels",
    "liger_kernels",
    "prefix_sharing",
    "context_parallel",
    "recurrence",
    "paged_engine",
    "pruning",
    "hetero_pruning",
    "gguf",
    "smoothquant",
    "vllm_float16",
]
Release = tuple[int, int]
"""A major and a minor version."""
FUTURE_VLLM: Release = (0, 37)
"""The first release of vLLM of which nothing is known. What needs it runs on no known release."""


@dataclass(frozen=True)
class Architecture:
    """Feature support of one `model_type`."""

    model_type: str
    class_prefix: str | None = None
    """Prefix of its `transformers` class names (`Llama` in `LlamaAttention`), where a feature matches on them."""
    fused_kernels: bool = False
    """LoRA training can use lmray's fused CPU kernels."""
    liger_kernels: bool = False
    """Training can use Liger's GPU kernels."""
    prefix_sharing: bool = False
    """Whether the model's tokens interact only through the attention mask and `position_ids`, so training can run on a
    prefix tree."""
    context_parallel: bool = False
    """Whether, in addition to what `prefix_sharing` needs, the layers get positions only as rotary embeddings, so that
    each rank can run them on part of a sequence."""
    recurrence: Literal["gated_delta_rule", "mamba2"] | None = None
    """The kind of a hybrid's recurrent layers, if `lmray.models.kernels.recurrent` keeps packed examples apart in them
    and checks their kernels."""
    paged_engine: bool = False
    """The native engine runs it with a paged KV cache, instead of the `transformers` forward pass."""
    embeds_images_only: bool = False
    """Whether the model's images change nothing but the decoder's input embeddings, so it is paged if its decoder
    is."""
    causal_images: bool = False
    """Whether the model's images change more than the decoder's input embeddings, but not the attention mask."""
    pruning: bool = False
    """Structured pruning is verified, and may also drop whole layers."""
    hetero_pruning: bool = False
    """A pruned model can be saved with a different MLP width in each layer (`shape: hetero`)."""
    gguf: str | None = None
    """The model's architecture name in GGUF; None if it cannot be exported."""
    smoothquant: bool = False
    """`w8a8` smooths it: `input_layernorm` feeds only the attention's projections, `post_attention_layernorm` only the
    MLP's, and both multiply by their weight. Gemma's multiply by one plus it, and OLMo 2 has them after each block."""
    vllm_float16: bool = True
    """False if vLLM 0.36 refuses to run it in float16."""
    vllm_since: Release | None = None
    """The first vLLM that loads it, if 0.32 does not. `lmray.inference.engines._vllm.support` has the limits of its
    adapters."""
    differs_on_vllm: bool = False
    """Whether its outputs on vLLM were seen to differ from those of `transformers`, so that `auto` avoids vLLM."""
    vllm_head_dim_since: Release | None = None
    """The first vLLM that reads its `head_dim`, if earlier ones take the hidden size over the heads instead. These
    cannot load it once it has lost heads."""


_DENSE: dict[str, Any] = {"liger_kernels": True, "prefix_sharing": True, "context_parallel": True}
_LLAMA_LIKE = {**_DENSE, "paged_engine": True, "pruning": True, "smoothquant": True}
_ROWS = (
    Architecture("llama", "Llama", fused_kernels=True, hetero_pruning=True, gguf="llama", **_LLAMA_LIKE),
    Architecture("mistral", "Mistral", fused_kernels=True, hetero_pruning=True, gguf="llama", **_LLAMA_LIKE),
    Architecture("qwen2", "Qwen2", fused_kernels=True, gguf="qwen2", vllm_head_dim_since=(0, 35), **_LLAMA_LIKE),
    Architecture("qwen3", "Qwen3", gguf="qwen3", **_LLAMA_LIKE),
    Architecture("gemma", pruning=True, **_DENSE),
    Architecture("gemma2", pruning=True, vllm_float16=False, liger_kernels=True, prefix_sharing=True),
    Architecture("gemma3_text", pruning=True, vllm_float16=False, **_DENSE),
    Architecture("exaone4", **_DENSE),
    Architecture("granite", smoothquant=True, **_DENSE),
    Architecture("olmo2", **_DENSE),
    Architecture("olmo3", **_DENSE),
    Architecture("phi3", smoothquant=True, **_DENSE),
    Architecture("smollm3", smoothquant=True, **_DENSE),
    Architecture("gemma3", prefix_sharing=True, vllm_float16=False),
    Architecture("glm4", prefix_sharing=True, context_parallel=True, smoothquant=True, vllm_float16=False),
    Architecture("shieldgemma2", vllm_float16=False),
    *(Architecture(name, prefix_sharing=True) for name in ("gemma4", "gpt2", "gpt_oss")),
    *(Architecture(name, prefix_sharing=True, context_parallel=True) for name in ("mixtral", "qwen3_moe")),
    Architecture("qwen3_vl", prefix_sharing=True, causal_images=True),
    Architecture("qwen3_5", recurrence="gated_delta_rule", liger_kernels=True, causal_images=True),
    Architecture("qwen3_5_text", recurrence="gated_delta_rule", liger_kernels=True),
    Architecture("qwen3_5_moe", recurrence="gated_delta_rule", causal_images=True, differs_on_vllm=True),
    Architecture("qwen4", recurrence="gated_delta_rule", causal_images=True, vllm_since=FUTURE_VLLM),
    Architecture("qwen4_moe", recurrence="gated_delta_rule", causal_images=True, vllm_since=(0, 36)),
    Architecture("qwen3_5_moe_text", recurrence="gated_delta_rule", differs_on_vllm=True),
    Architecture("qwen4_text", recurrence="gated_delta_rule", vllm_since=FUTURE_VLLM),
    Architecture("qwen4_moe_text", recurrence="gated_delta_rule", vllm_since=FUTURE_VLLM),
    Architecture("qwen3_next", recurrence="gated_delta_rule"),
    Architecture("glm4_moe_lite", differs_on_vllm=True),
    Architecture("nemotron_h", recurrence="mamba2"),
    *(Architecture(name, embeds_images_only=True) for name in ("idefics3", "smolvlm", "llava", "mistral3")),
    Architecture("mistral4", vllm_since=FUTURE_VLLM),  # in the format of `transformers`
    # The result of `shape: hetero`. Its model class is lmray's own (`hetero.py`), built of Mistral's layers.
    Architecture("nemotron-nas", paged_engine=True, hetero_pruning=True, vllm_since=FUTURE_VLLM),
)
ARCHITECTURES = {row.model_type: row for row in _ROWS}


def get_architecture(model_type: str) -> Architecture:
    """The table's row for `model_type`, or the defaults if it is not listed."""
    return ARCHITECTURES.get(model_type) or Architecture(model_type)


def list_model_types(feature: Feature) -> tuple[str, ...]:
    """The listed model types that support `feature`, in table order."""
    return tuple(row.model_type for row in _ROWS if getattr(row, feature))


def list_class_prefixes(feature: Feature) -> tuple[str, ...]:
    return tuple(row.class_prefix for row in _ROWS if row.class_prefix and getattr(row, feature))


def format_release(release: Release) -> str:
    return ".".join(map(str, release))
