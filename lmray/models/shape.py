"""Model sizes for memory and time estimates, read from the config and a copy on the meta device."""

from __future__ import annotations

from collections.abc import Callable, Container
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from lmray.errors import ArtifactError
from lmray.models.kernels import liger, prefix_sharing
from lmray.models.kernels.fused import find_unsupported_reason
from lmray.models.kernels.head import find_linear_head
from lmray.models.kinds import find_parts
from lmray.models.layers import find_decoder_layers, get_language_model
from lmray.models.loading.hub_models import list_weight_files, read_headers
from lmray.models.loading.load import load_config, make_model
from lmray.models.loading.quantization import count_saved_bytes
from lmray.models.loading.sharded_load import find_full_load_reason
from lmray.models.part_shapes import ExpertShape, VisionShape, count_by_part, read_expert_shape, read_vision_shape
from lmray.models.peft_internals import ParamWrapper
from lmray.models.pooling.spec import PoolingTask, get_pooling_task
from lmray.models.quiet import quiet
from lmray.models.rope import RopeScaling, uses_dynamic_rope

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

    from lmray.models.types import HFModel

DTYPE_BYTES = {"float32": 4, "bfloat16": 2, "float16": 2}
_LAYER_TYPES_WITHOUT_ATTENTION = ("linear_attention", "mamba", "conv", "mlp", "moe")


@dataclass(frozen=True)
class AdaptedLinear:
    """A linear layer with a LoRA update of rank `r`, or fully trained (`r` is 0)."""

    name: str
    """The layer's dotted path."""
    in_features: int
    out_features: int
    r: int
    dropout: bool

    @property
    def parent(self) -> str:
        """The path of the layer's parent module. Layers with the same parent and input size share their input."""
        return self.name.rpartition(".")[0]


@dataclass(frozen=True)
class ModelShape:
    """Sizes of a model with its adapter. Widths are per layer. Parameter counts: `base` are loaded, `added` come with
    the adapter, `trained` are trainable."""

    base: int
    added: int
    trained: int
    trained_bytes: int
    """Size of the trainable parameters, in their training dtype."""
    weights_bytes: int
    """Size of all parameters."""
    embedding: int
    """Parameters of the input and output embeddings, counted once if tied."""
    layers: int
    hidden: int
    intermediate: int
    """The width of the dense MLP; routed experts are not included."""
    heads: int
    query_width: int
    key_value_width: int
    vocabulary: int
    """The number of logits of the output head; 0 for a pooling model."""
    attention: str
    """The attention implementation, as `transformers` names it."""
    num_checkpointable_layers: int
    """Decoder layers that can be checkpointed or compiled individually."""
    has_linear_head: bool
    """Whether the logits come straight from a linear head, which allows the chunked loss."""
    trained_shapes: tuple[tuple[int, ...], ...] = ()
    trained_head: int = 0
    """Trainable parameters of that linear head."""
    adapted: tuple[AdaptedLinear, ...] = ()
    trained_norms: int = 0
    """Total width of the norms with trainable weights."""
    fused_unsupported_reason: str | None = None
    """The reason it cannot use the fused kernels; see `lmray.models.kernels.fused`."""
    liger_unsupported_reason: str | None = None
    """The reason it cannot use Liger's kernels; see `lmray.models.kernels.liger`."""
    prefix_unsupported_reason: str | None = None
    """The reason it cannot share prefixes; see `lmray.models.kernels.prefix_sharing`."""
    dynamic_rope_length: int | None = None
    """The length beyond which its RoPE frequencies depend on an example's length, if they do."""
    full_load_reason: str | None = None
    """The reason a worker cannot load only its own shard; see `lmray.models.loading.sharded_load`."""
    experts: ExpertShape | None = None
    vision: VisionShape | None = None
    adapted_outside: tuple[AdaptedLinear, ...] = ()
    """Like `adapted`, which is of the language model, for the vision tower and the projector."""
    adapted_parameters: tuple[str, ...] = ()
    """Modules with a low-rank update of a matrix that is not a linear layer's: PEFT's `target_parameters`."""
    model_type: str = ""
    key_value_heads: int = 1
    loaded_bytes: int = 0
    """Size of the base model as it is loaded."""
    is_quantized: bool = False
    adapter_warnings: tuple[str, ...] = ()
    convolved_width: int = 0
    """The channels that a recurrent layer convolves; 0 if the model has none."""
    recurrent_width: int = 0
    """The width of a recurrent layer's output before its projection."""
    num_layers_without_attention: int = 0
    """A hybrid's recurrent layers, and those that are only an MLP."""

    @property
    def language(self) -> int:
        """Base parameters of the language model."""
        return self.base - (self.vision.base if self.vision else 0)

    @property
    def active(self) -> int:
        """Base parameters that a text token passes through."""
        experts = self.experts
        return self.language - (round(experts.base * (1 - experts.active_fraction)) if experts else 0)

    @property
    def total(self) -> int:
        """Parameter count including the adapter."""
        return self.base + self.added

    @property
    def trained_fraction(self) -> float:
        """Trainable fraction of the language model's base parameters."""
        outside = self.vision.trained - self.vision.added if self.vision else 0
        return max(0, self.trained - self.added - outside) / self.language

    def count_recurrent_bytes(self, element_bytes: int) -> int:
        """Bytes that a recurrent layer saves per token for its backward pass, if it runs on its GPU kernels."""
        saved = 3 * element_bytes * self.convolved_width  # the convolution's input and output, and the scan's inputs
        saved += 3 * DTYPE_BYTES["float32"] * self.recurrent_width  # the gated norm's input, gate and activated gate
        saved += 3 * element_bytes * self.recurrent_width  # its output before and after the gate, and the scan's matrix
        return saved

    def kv_cache_bytes(self, dtype: str, *, rows: int, tokens: int) -> int:
        return 2 * self.layers * self.key_value_width * DTYPE_BYTES[dtype] * rows * tokens


def read_shape(
    folder: Path,
    attach: Callable[[torch.nn.Module], torch.nn.Module] | None = None,
    *,
    with_head: Callable[[torch.nn.Module], torch.nn.Module] = lambda model: model,
    dtype: str = "float32",
    quantization: str | None = None,
    attn_implementation: str | None = None,
    trust_remote_code: bool = False,
    rope_scaling: RopeScaling | None = None,
    pooling: PoolingTask | None = None,
) -> ModelShape:
    """The shape of the model in `folder` in `dtype`, after applying `with_head` and `attach`; no weights are read.
    Raises what these raise, ArtifactError if the saved shapes do not match the config, and ConfigError for unsupported
    quantization, RoPE scaling or attention."""
    with quiet():
        config = load_config(folder, trust_remote_code=trust_remote_code, rope_scaling=rope_scaling, pooling=pooling)
        with torch.device("meta"):
            model: Any = make_model(
                config, dtype, attn_implementation=attn_implementation, trust_remote_code=trust_remote_code
            ).requires_grad_(False)
            _check_weights(folder, model)
            full_load_reason = find_full_load_reason(model, folder)
            model = with_head(model)
            base = _measure_base(model, quantization, full_load_reason)
            if attach is not None:
                model = attach(model)
    return _measure_shape(model, config, base, quantization=quantization, pooling=pooling)


@dataclass(frozen=True)
class _BaseSizes:
    """The sizes of a model that are read before its adapter is attached."""

    counts: dict[str, int]
    """The number of parameters of each part."""
    dense_width: int
    embeddings: dict[int, int]
    """The number of parameters of each embedding matrix, by its `id`."""
    quantization_savings: int
    """The bytes by which quantization shrinks the weights."""
    loaded_bytes: int
    full_load_reason: str | None


def _measure_base(model: HFModel, quantization: str | None, full_load_reason: str | None) -> _BaseSizes:
    counts = count_by_part(model)
    dense_width = _get_dense_width(model)
    embeddings = {id(embedding.weight): embedding.weight.numel() for embedding in _list_embeddings(model)}
    savings = count_saved_bytes(model, quantization, embeddings) if quantization else 0
    loaded_bytes = sum(parameter.nbytes for parameter in model.parameters()) - savings
    return _BaseSizes(counts, dense_width, embeddings, savings, loaded_bytes, full_load_reason)


def _measure_shape(
    model: HFModel, config: PreTrainedConfig, base: _BaseSizes, *, quantization: str | None, pooling: PoolingTask | None
) -> ModelShape:
    """The shape of `model`, which has its head and adapter."""
    text_config = config.get_text_config()
    head = find_linear_head(model)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    num_base = sum(base.counts.values())
    experts = read_expert_shape(model)
    convolved_width, recurrent_width = _get_recurrent_widths(model)
    layer_types = getattr(text_config, "layer_types", None) or ()
    return ModelShape(
        base=num_base,
        added=sum(parameter.numel() for parameter in model.parameters()) - num_base,
        trained=sum(parameter.numel() for parameter in trained),
        trained_bytes=sum(parameter.nbytes for parameter in trained),
        weights_bytes=sum(parameter.nbytes for parameter in model.parameters()) - base.quantization_savings,
        embedding=sum(base.embeddings.values()),
        layers=text_config.num_hidden_layers,
        hidden=text_config.hidden_size,
        intermediate=_get_mlp_width(text_config) if experts is None else base.dense_width,
        **_describe_attention(text_config),
        model_type=config.model_type,
        loaded_bytes=base.loaded_bytes,
        is_quantized=quantization is not None,
        vocabulary=0 if pooling else text_config.vocab_size,
        attention=model.config._attn_implementation or "eager",
        num_checkpointable_layers=len(find_decoder_layers(model)),
        has_linear_head=head is not None,
        trained_shapes=tuple(tuple(parameter.shape) for parameter in trained),
        trained_head=0 if head is None else sum(p.numel() for p in head.parameters() if p.requires_grad),
        trained_norms=_count_trained_norms(model),
        **_find_unsupported_reasons(model, quantization),
        dynamic_rope_length=text_config.max_position_embeddings if uses_dynamic_rope(config) else None,
        full_load_reason=base.full_load_reason,
        experts=experts,
        convolved_width=convolved_width,
        recurrent_width=recurrent_width,
        num_layers_without_attention=sum(kind in _LAYER_TYPES_WITHOUT_ATTENTION for kind in layer_types),
        vision=read_vision_shape(model, base.counts),
        **_group_adapted(model, base.embeddings),
    )


def _find_unsupported_reasons(model: HFModel, quantization: str | None) -> dict[str, Any]:
    """The fields of `ModelShape` that say which kernels it cannot use."""
    if get_pooling_task(model.config):
        names = ("fused_unsupported_reason", "liger_unsupported_reason", "prefix_unsupported_reason")
        return dict.fromkeys(names, "the model is an embedder or a reranker")
    return {
        "fused_unsupported_reason": "the weights are quantized" if quantization else find_unsupported_reason(model),
        "liger_unsupported_reason": liger.find_unsupported_reason(model),
        "prefix_unsupported_reason": prefix_sharing.find_unsupported_reason(model),
    }


def _group_adapted(model: HFModel, embeddings: Container[int]) -> dict[str, Any]:
    """The `adapted` fields of `ModelShape`."""
    layers = _list_adapted_layers(model, embeddings)
    parts = find_parts(model)
    return {
        "adapted": tuple(layer for layer in layers if parts.find_part(layer.name) == "language"),
        "adapted_outside": tuple(layer for layer in layers if parts.find_part(layer.name) != "language"),
        "adapted_parameters": tuple(name for name, module in model.named_modules() if isinstance(module, ParamWrapper)),
    }


def _describe_attention(text_config: PreTrainedConfig) -> dict[str, Any]:
    heads, query_width, key_value_width = _get_attention_sizes(text_config)
    return {
        "heads": heads,
        "key_value_heads": heads * key_value_width // max(1, query_width),
        "query_width": query_width,
        "key_value_width": key_value_width,
    }


def _get_attention_sizes(text_config: PreTrainedConfig) -> tuple[int, int, int]:
    """Heads, query width and key-value width; the means if layers differ."""
    layers = list(text_config.per_layer_config) if getattr(text_config, "is_heterogeneous", False) else [text_config]
    sizes = []
    for layer in layers:
        heads = layer.num_attention_heads
        head_dim = getattr(layer, "head_dim", None) or layer.hidden_size // heads
        sizes.append((heads, heads * head_dim, (getattr(layer, "num_key_value_heads", None) or heads) * head_dim))
    heads, queries, keys = (-(-sum(column) // len(sizes)) for column in zip(*sizes, strict=True))
    return heads, queries, keys


def _get_recurrent_widths(model: HFModel) -> tuple[int, int]:
    for module in get_language_model(model).modules():
        width = getattr(module, "conv_dim", None)
        if isinstance(width, int) and hasattr(module, "out_proj"):
            out_proj: Any = getattr(module.out_proj, "original_module", module.out_proj)  # of `modules_to_save`
            return width, out_proj.in_features
    return 0, 0


def _get_mlp_width(text_config: PreTrainedConfig) -> int:
    """The intermediate size; the mean if layers differ."""
    if widths := getattr(text_config, "mlp_widths", None):
        return -(-sum(widths) // len(widths))
    return getattr(text_config, "intermediate_size", None) or 4 * text_config.hidden_size


def _get_dense_width(model: HFModel) -> int:
    """The mean intermediate size of the MLPs that all tokens pass through: dense layers and shared experts."""
    modules = get_language_model(model).named_modules()
    total = sum(getattr(module, "in_features", 0) for name, module in modules if name.endswith(".down_proj"))
    return total // model.config.get_text_config().num_hidden_layers


def _check_weights(folder: Path, model: HFModel) -> None:
    """Raises ArtifactError if a saved shape contradicts the config. Skips pre-quantized weights, which are packed."""
    if getattr(model.config, "quantization_config", None) is not None:
        return
    wanted = {name: tuple(tensor.shape) for name, tensor in model.state_dict().items()}
    for file, tensors in read_headers(folder, list_weight_files(folder)).items():
        for name in sorted(wanted.keys() & tensors.keys()):
            if (shape := tensors[name].shape) != wanted[name]:
                problem = f"has `{name}` with shape {list(shape)}, but config.json needs {list(wanted[name])}"
                hint = "they belong to different models: download both again"
                raise ArtifactError(str(folder / file), problem, hint=hint)


def _list_embeddings(model: HFModel) -> list[Any]:
    return [module for module in (model.get_input_embeddings(), model.get_output_embeddings()) if module is not None]


def _count_trained_norms(model: HFModel) -> int:
    norms = (weight for name, weight in get_language_model(model).named_parameters() if name.endswith("norm.weight"))
    return sum(weight.numel() for weight in norms if weight.requires_grad and weight.dim() == 1)


def _list_adapted_layers(model: torch.nn.Module, embeddings: Container[int]) -> tuple[AdaptedLinear, ...]:
    """The linear layers with a PEFT low-rank update or a trainable weight. `embeddings`: ids of the input and output
    embedding weights, which save no per-token activations."""
    layers = []
    for name, module in model.named_modules():
        if isinstance(module, ParamWrapper):
            continue
        is_trained_linear = isinstance(module, torch.nn.Linear) and module.weight.requires_grad
        linear: Any = module
        if is_trained_linear and id(linear.weight) not in embeddings and "lora_" not in name:
            layers.append(AdaptedLinear(name, linear.in_features, linear.out_features, r=0, dropout=False))
        for side in getattr(module, "lora_A", {}).values():
            dropouts = getattr(module, "lora_dropout", {}).values()
            dropout = any(not isinstance(layer, torch.nn.Identity) for layer in dropouts)
            rank = getattr(side, "out_features", len(side) if isinstance(side, torch.nn.Parameter) else 0)
            layers.append(AdaptedLinear(name, linear.in_features, linear.out_features, r=rank, dropout=dropout))
    return tuple(layers)
