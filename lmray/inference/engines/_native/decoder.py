"""Forward pass for Llama-like models over the tokens of many requests: no padding, paged attention, multi-LoRA.

Reads the weights of the model's modules and calls only its rotary embedding and activation. Layers may differ in width.
The model may be the language model of a multimodal one, whose image embeddings then replace token embeddings.

Shapes: N tokens of a step, I hidden size, H query heads, K KV heads, E = H + 2K, D head dimension, V vocabulary, n
tokens whose logits are needed.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import torch
import torch.nn.functional as F
from peft import PeftModel, PeftType
from torch import nn
from torch.distributed.tensor import DTensor

from lmray.models.architectures import get_architecture, list_class_prefixes
from lmray.models.hetero import DeciLMForCausalLM
from lmray.models.kinds import find_parts
from lmray.models.ops.frozen_linear import FrozenLinear, PackedLinear, can_pack
from lmray.models.ops.low_rank import LoraSegment, LowRankStack
from lmray.models.ops.paged_attention import DecodeGroup, PagedAttention, PrefillChunk
from lmray.models.ops.pointwise import PointwiseOps
from lmray.models.peft_internals import AuxiliaryTrainingWrapper, BaseTunerLayer, LoraLinear
from lmray.models.rope import uses_dynamic_rope
from lmray.models.vision.inputs import ImageInputs
from lmray.torch_internals import list_forward_hooks, list_forward_pre_hooks

if TYPE_CHECKING:
    from transformers import PreTrainedModel

SUPPORTED_CLASS_PREFIXES = list_class_prefixes("paged_engine")
"""Class name prefixes of the supported architectures."""
QKV_PROJECTIONS = ("q_proj", "k_proj", "v_proj")
GATE_UP_PROJECTIONS = ("gate_proj", "up_proj")


@dataclass(frozen=True)
class ForwardBatch:
    """Inputs of one step: first one decode token per sequence in `decode_groups`, then the `prefill_chunks`."""

    ids_N: torch.Tensor
    positions_N: torch.Tensor
    slot_mapping_N: torch.Tensor
    """KV cache slot of each token; see `PagedAttention.write`."""
    decode_groups: Sequence[DecodeGroup]
    prefill_chunks: Sequence[PrefillChunk]
    logit_indices_n: torch.Tensor
    """Tokens whose logits are needed."""
    lora_segments: Sequence[LoraSegment] = ()
    logit_lora_segments: Sequence[LoraSegment] = ()
    """Like `lora_segments`, for those n tokens."""
    adapters: frozenset[str] = frozenset()
    """Handles of the adapters in `lora_segments`."""
    image_embeddings: Sequence[tuple[list[int], torch.Tensor]] = ()
    """Indices of image tokens, and the embeddings that replace theirs."""


def unwrap_linear(module: nn.Module) -> Any:
    """The base linear layer of `module`, which PEFT may have wrapped."""
    return module.base_layer if isinstance(module, LoraLinear) else module


class FusedLinear:
    """Linear layers that share an input, fused into one matmul, with their LoRA adapters."""

    def __init__(self, parent: str, module: nn.Module, names: Sequence[str]):
        self.names = tuple(f"{parent}.{name}" if parent else name for name in names)
        layers = [unwrap_linear(getattr(module, name)) for name in names]
        self.sizes = [layer.out_features for layer in layers]
        self.num_inputs: int = layers[0].in_features
        weights = _fuse_weights([layer.weight for layer in layers])
        biases: list[Any] = [layer.bias for layer in layers]
        if len(weights) == 1 and any(bias is not None for bias in biases):
            filled = [
                layer.weight.new_zeros(size) if layer.bias is None else layer.bias.detach()
                for layer, size in zip(layers, self.sizes, strict=True)
            ]
            biases = [torch.cat(filled)]
        self.matmuls: Sequence[FrozenLinear | PackedLinear] = [
            FrozenLinear(weight, bias) for weight, bias in zip(weights, biases, strict=False)
        ]
        self._layers = layers
        self._like = weights[0].new_empty(0)
        self.stack: LowRankStack | None = None
        self.adapters: set[str] = set()

    def __call__(self, x_NI: torch.Tensor, segments: Sequence[LoraSegment], adapters: frozenset[str]) -> torch.Tensor:
        """The concatenated outputs of the layers."""
        outputs = [matmul(x_NI) for matmul in self.matmuls]
        y_NO = outputs[0] if len(outputs) == 1 else torch.cat(outputs, dim=-1)
        if self.stack is not None and not adapters.isdisjoint(self.adapters):
            self.stack.add(y_NO, x_NI, segments)
        return y_NO

    def pack(self) -> None:
        """Repack the weights if that is faster, and move the model's own copies to the `meta` device."""
        plain = [matmul for matmul in self.matmuls if isinstance(matmul, FrozenLinear) and can_pack(matmul)]
        if len(plain) == len(self.matmuls):
            self.matmuls = [PackedLinear(matmul) for matmul in plain]
            for layer in self._layers:
                layer.weight = nn.Parameter(layer.weight.to("meta"), requires_grad=False)

    def add_adapter(self, handle: str, part: int, slots: range, factors: tuple[torch.Tensor, torch.Tensor]) -> None:
        """Add adapter `handle` to layer `part`: A [r, inputs] and the scaled B [outputs, r]."""
        if self.stack is None:
            self.stack = LowRankStack(self.sizes, self.num_inputs, self._like)
        self.adapters.add(handle)  # first, so that `remove_adapter` cleans up after a failure
        self.stack.put(part, slots, *factors)

    def remove_adapter(self, handle: str, slots: range) -> None:
        if handle in self.adapters:
            assert self.stack is not None
            self.stack.clear(slots)
            self.adapters.discard(handle)
        if not self.adapters:
            self.stack = None


def _fuse_weights(weights: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Concatenate `weights` into one matrix and make them views of it, so that no memory is duplicated.

    Trainable weights stay where their optimizer expects them and are multiplied separately.
    """
    first = weights[0].detach()
    if len(weights) == 1 or any(weight.requires_grad for weight in weights):
        return [weight.detach() for weight in weights]
    ends = [weight.data_ptr() + weight.nbytes for weight in weights]
    total = sum(len(weight) for weight in weights)
    adjacent = all(end == weight.data_ptr() for end, weight in zip(ends, weights[1:], strict=False))
    capacity = first.untyped_storage().nbytes() // first.itemsize - first.storage_offset()
    if adjacent and capacity >= total * first.shape[1] and all(weight.is_contiguous() for weight in weights):
        return [first.as_strided((total, first.shape[1]), (first.shape[1], 1))]
    stacked = torch.cat([weight.detach() for weight in weights])
    for weight, rows in zip(weights, stacked.split([len(weight) for weight in weights]), strict=True):
        weight.data = rows
    return [stacked]


@dataclass
class _DecoderLayer:
    """One decoder layer: its weights and its heads in the KV cache."""

    name: str
    module: Any
    kv: slice
    ops: PointwiseOps
    qkv: FusedLinear = field(init=False)
    out: FusedLinear = field(init=False)
    gate_up: FusedLinear = field(init=False)
    down: FusedLinear = field(init=False)

    def __post_init__(self) -> None:
        attention = self.module.self_attn
        mlp = self.module.mlp
        self.qkv = FusedLinear(f"{self.name}.self_attn", attention, QKV_PROJECTIONS)
        self.out = FusedLinear(f"{self.name}.self_attn", attention, ["o_proj"])
        self.gate_up = FusedLinear(f"{self.name}.mlp", mlp, GATE_UP_PROJECTIONS)
        self.down = FusedLinear(f"{self.name}.mlp", mlp, ["down_proj"])
        self.scale: float = attention.scaling
        self.num_heads = self.qkv.sizes[0] // attention.head_dim
        self.head_dim: int = attention.head_dim
        self.head_norms = [_rms(attention.q_norm), _rms(attention.k_norm)] if hasattr(attention, "q_norm") else []
        self.norm = _rms(self.module.input_layernorm)
        self.mlp_norm = _rms(self.module.post_attention_layernorm)
        self.activation = mlp.act_fn

    def forward(
        self,
        x_NI: torch.Tensor,
        angles: tuple[torch.Tensor, torch.Tensor],
        batch: ForwardBatch,
        attention: PagedAttention,
    ) -> torch.Tensor:
        lora = (batch.lora_segments, batch.adapters)
        ops = self.ops
        qkv_NED = self.qkv(ops.rms_norm(x_NI, *self.norm), *lora).unflatten(-1, (-1, self.head_dim))
        self._apply_rope(qkv_NED, angles)
        attention.write(self.kv, qkv_NED[:, self.num_heads :], batch.slot_mapping_N)
        attended_NI = self.out(self._attend(qkv_NED, batch, attention), *lora)
        x_NI, normed_NI = ops.add_rms_norm(x_NI, attended_NI, *self.mlp_norm)
        gate_NF, up_NF = self.gate_up(normed_NI, *lora).split(self.gate_up.sizes, dim=-1)
        return x_NI + self.down(ops.gate(gate_NF, up_NF, self.activation), *lora)

    def _apply_rope(self, qkv_NED: torch.Tensor, angles: tuple[torch.Tensor, torch.Tensor]) -> None:
        """Apply QK-norm, if the model has it, and rotary embeddings, in place."""
        num_kv = (qkv_NED.shape[1] - self.num_heads) // 2
        for norm, part_NHD in zip(self.head_norms, qkv_NED.split([self.num_heads, num_kv, num_kv], 1), strict=False):
            part_NHD.copy_(self.ops.rms_norm(part_NHD, *norm))
        self.ops.rotate(qkv_NED[:, : self.num_heads + num_kv], *angles)

    def _attend(self, qkv_NED: torch.Tensor, batch: ForwardBatch, attention: PagedAttention) -> torch.Tensor:
        num_decodes = sum(len(group.rows_n) for group in batch.decode_groups)
        if len(batch.decode_groups) == 1 and not batch.prefill_chunks:
            return attention.decode(qkv_NED[:, : self.num_heads], self.kv, batch.decode_groups[0], self.scale)
        attended_NI = qkv_NED.new_empty(len(qkv_NED), self.num_heads * self.head_dim)
        for group in batch.decode_groups:
            output = attention.decode(qkv_NED[:num_decodes, : self.num_heads], self.kv, group, self.scale)
            attended_NI.index_copy_(0, group.rows_n, output)
        for chunk in batch.prefill_chunks:
            attended_NI[chunk.rows] = attention.prefill(qkv_NED[chunk.rows], self.kv, chunk, self.scale)
        return attended_NI


def _rms(module: Any) -> tuple[torch.Tensor, float]:
    """Weight and epsilon of an RMSNorm."""
    return module.weight.detach(), module.variance_epsilon


class PagedDecoder:
    """The paged forward pass of a model for which `find_unsupported_reason` returns None."""

    def __init__(self, model: nn.Module, *, compiled: bool = False):
        base: Any = model.get_base_model() if isinstance(model, PeftModel) else model
        prefix = _find_decoder_name(base)
        inner = base.get_submodule(prefix)
        self._embedding = inner.embed_tokens.weight.detach()
        self._rotary = inner.rotary_emb
        self._final_norm = _rms(inner.norm)
        self._ops = PointwiseOps().compile() if compiled else PointwiseOps()
        self.layers: list[_DecoderLayer] = []
        end = 0
        for index, module in enumerate(inner.layers):
            start = end
            end = end + 2 * unwrap_linear(module.self_attn.k_proj).out_features // module.self_attn.head_dim
            self.layers.append(_DecoderLayer(f"{prefix}.layers.{index}", module, slice(start, end), self._ops))
        self.head = FusedLinear("", base, ["lm_head"])
        self.num_kv = end
        """Number of key heads plus value heads, summed over all layers."""
        self.head_dim = self.layers[0].head_dim

    @property
    def dtype(self) -> torch.dtype:
        return self._embedding.dtype

    @property
    def device(self) -> torch.device:
        return self._embedding.device

    @property
    def weight_layout(self) -> str:
        """Layout of the linear weights: `plain` or `packed`."""
        return "packed" if isinstance(self.layers[0].qkv.matmuls[0], PackedLinear) else "plain"

    def pack(self) -> None:
        """Repack the linear weights into the fastest layout, if there is one. Packed weights are removed from the
        model, so only this decoder can run it afterwards."""
        for linear in self.linears():
            linear.pack()

    def zero_blocks(self, blocks_M: torch.Tensor, attention: PagedAttention) -> None:
        """Zero the given KV cache blocks in all layers."""
        for layer in self.layers:
            attention.clear(layer.kv, blocks_M)

    def linears(self) -> list[FusedLinear]:
        """All linear layers that can carry an adapter."""
        groups = ((layer.qkv, layer.out, layer.gate_up, layer.down) for layer in self.layers)
        return [self.head, *(linear for group in groups for linear in group)]

    def forward(self, batch: ForwardBatch, attention: PagedAttention) -> torch.Tensor:
        """Logits [n, V] at `batch.logit_indices_n`."""
        x_NI = F.embedding(batch.ids_N, self._embedding)
        for indices, embeddings in batch.image_embeddings:
            x_NI[indices] = embeddings
        cos, sin = self._rotary(x_NI[None], batch.positions_N[None])
        half = self.head_dim // 2
        signed = torch.cat([-sin[..., :half], sin[..., half:]], dim=-1)
        angles = cos[0][:, None], signed[0][:, None]
        for layer in self.layers:
            x_NI = layer.forward(x_NI, angles, batch, attention)
        selected_nI = self._ops.rms_norm(x_NI.index_select(0, batch.logit_indices_n), *self._final_norm)
        return self.head(selected_nI, batch.logit_lora_segments, batch.adapters)


def _find_decoder_name(base: PreTrainedModel) -> str:
    return find_parts(base).decoder or "model"


def find_unsupported_reason(model: nn.Module) -> str | None:
    """The reason why `PagedDecoder` cannot run `model` (with or without PEFT adapters), or None if it can."""
    base: Any = model.get_base_model() if isinstance(model, PeftModel) else model
    name = type(base).__name__
    prefix = next((known for known in SUPPORTED_CLASS_PREFIXES if name == f"{known}ForCausalLM"), None)
    if get_architecture(base.config.model_type).embeds_images_only and type(base).__module__.startswith(
        "transformers.models."
    ):
        name = type(base.get_decoder()).__name__
        if (prefix := name.removesuffix("Model")) not in SUPPORTED_CLASS_PREFIXES:
            return f"its {name} is not one of {', '.join(f'{known}Model' for known in SUPPORTED_CLASS_PREFIXES)}"
    elif type(base) is DeciLMForCausalLM:
        prefix = "Mistral"
    elif prefix is None or not type(base).__module__.startswith("transformers.models."):
        return f"{name} is not one of {', '.join(f'{known}ForCausalLM' for known in SUPPORTED_CLASS_PREFIXES)}"
    if isinstance(model, PeftModel) and any(item.peft_type != PeftType.LORA for item in model.peft_config.values()):
        return "a non-LoRA adapter is attached"
    if uses_dynamic_rope(base.config):
        return "its RoPE scaling depends on the sequence length"
    return _check_modules(base, prefix) or _check_weights(base)


def _check_modules(base: PreTrainedModel, prefix: str) -> str | None:
    parts = find_parts(base)
    for name, module in base.named_modules():
        if parts.find_part(name) != "language":  # runs through its own `forward`
            if isinstance(module, BaseTunerLayer | AuxiliaryTrainingWrapper):
                return "an attached adapter changes the vision tower or the projector"
            continue
        if isinstance(module, BaseTunerLayer) and (type(module) is not LoraLinear or module.lora_variant):
            return f"PEFT attached an unsupported variant of {type(module).__name__}"
        if isinstance(module, LoraLinear) and (module.merged or any(module.lora_bias.values())):
            return "an attached adapter is merged or has biases"
        owners = [getattr(hook, "__self__", None) for hook in list_forward_pre_hooks(module)]
        has_pre_hooks = not all(isinstance(owner, ImageInputs) for owner in owners)
        if list_forward_hooks(module) or has_pre_hooks or "forward" in vars(module):
            # 8-bit layers have a hook of lmray's own, and their type is the reason that a user can act on.
            return _check_layers(base, prefix) or f"{type(module).__name__} has hooks or a patched forward"
    return _check_layers(base, prefix)


def _check_layers(base: Any, prefix: str) -> str | None:
    dims = set()
    for layer in base.get_submodule(_find_decoder_name(base)).layers:
        attention = layer.self_attn
        mlp = layer.mlp
        if type(attention).__name__ != f"{prefix}Attention" or type(mlp).__name__ != f"{prefix}MLP":
            return f"its layers have {type(attention).__name__} and {type(mlp).__name__}"
        parts = [getattr(attention, name) for name in (*QKV_PROJECTIONS, "o_proj")]
        parts += [getattr(mlp, name) for name in GATE_UP_PROJECTIONS]
        for part in map(unwrap_linear, [*parts, mlp.down_proj, base.lm_head]):
            if type(part) is not nn.Linear:
                return f"its linear layers are {type(part).__name__}"
        num_heads, num_kv = (unwrap_linear(part).out_features // attention.head_dim for part in parts[:2])
        if num_heads != num_kv * attention.num_key_value_groups:
            return f"a layer has {num_heads} query heads over {num_kv} key-value heads"
        dims.add(attention.head_dim)
    return None if len(dims) == 1 else "the head dimension differs between layers"


def _check_weights(base: PreTrainedModel) -> str | None:
    weights = [weight for name, weight in base.named_parameters() if ".lora_" not in name]
    if any(isinstance(weight, DTensor) or not weight.numel() for weight in weights):
        return "its weights are sharded across processes"
    if len({(weight.dtype, weight.device) for weight in weights}) > 1:
        return "its weights have several dtypes or are on several devices"
    config_dtype = base.config.dtype
    if weights[0].dtype == torch.float32 and config_dtype not in (None, torch.float32):
        return f"it stores weights in float32 but computes in {config_dtype}"
    return None
