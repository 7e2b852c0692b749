"""Model kinds: causal LM, image-text-to-text, embedder and reranker. A kind owns what differs between them.

That is the Auto class, the processor, which modules are the language model, and the inputs of a forward pass. Every
model from `load_model` takes `input_ids`, `position_ids` and, if it has a vision tower, `images`; so trainer, methods,
sharding and engines never test a model's type. An embedder or a reranker is run by a `Pooler` instead.
"""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

import torch
import transformers
from transformers import (
    MODEL_FOR_CAUSAL_LM_MAPPING,
    MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING,
    AutoModel,
    AutoModelForCausalLM,
    AutoModelForImageTextToText,
    AutoModelForSequenceClassification,
)

from lmray.models.parts import ModelParts
from lmray.models.pooling.spec import get_pooling_task
from lmray.models.vision.feature_cache import FeatureCache
from lmray.models.vision.inputs import ImageInputs
from lmray.models.vision.processor import ImageProcessor

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedModel

    from lmray.models.types import HFModel


class CausalLm:
    """A decoder-only language model."""

    auto_class: ClassVar[Any] = AutoModelForCausalLM
    takes_images: ClassVar[bool] = False
    generates: ClassVar[bool] = True

    def supports(self, config: PreTrainedConfig) -> bool:
        return type(config) in MODEL_FOR_CAUSAL_LM_MAPPING

    def find_parts(self, model: HFModel) -> ModelParts:
        """The parts of `model`, which may be on the meta device or wrapped by PEFT."""
        return ModelParts()

    def prepare(self, model: PreTrainedModel, *, trust_remote_code: bool = False) -> None:
        """Makes a newly built `model` accept lmray's inputs."""


class ImageTextToText(CausalLm):
    """A decoder-only language model whose image tokens are embedded by a vision tower and a projector."""

    auto_class: ClassVar[Any] = AutoModelForImageTextToText
    takes_images: ClassVar[bool] = True

    def supports(self, config: PreTrainedConfig) -> bool:
        is_decoder_only = not getattr(config, "is_encoder_decoder", False) and config.get_text_config() is not config
        return is_decoder_only and type(config) in MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING

    def find_parts(self, model: HFModel) -> ModelParts:
        model = unwrap_peft(model)
        names = {module: name for name, module in model.named_modules()}
        body = model.base_model
        decoder = model.get_decoder()
        tower = model.get_encoder(modality="image")
        known = (decoder, tower, model.get_output_embeddings())
        rest = [names[part] for part in body.children() if part not in known and _has_weights(part)]
        other = tuple(name for name in rest if "audio" in name)
        tower = model if tower is None else tower  # a Gemma 4 may have none
        mergers = [names[part] for name, part in tower.named_children() if "merger" in name]
        projector = (*(name for name in rest if name not in other), *mergers)
        return ModelParts(names[decoder], () if tower is model else (names[tower],), projector, other)

    def prepare(self, model: Any, *, trust_remote_code: bool = False) -> None:
        folder = Path(model.config.name_or_path)
        found = ImageProcessor.find(folder, trust_remote_code=trust_remote_code) if model.config.name_or_path else None
        ImageInputs(found).install(model.base_model)


class Embedder(CausalLm):
    """An encoder or a decoder without a head, whose hidden states are pooled into one vector."""

    auto_class: ClassVar[Any] = AutoModel
    generates: ClassVar[bool] = False

    def prepare(self, model: PreTrainedModel, *, trust_remote_code: bool = False) -> None:
        """Turns dropout off: its masks would differ with the split of a step over micro-batches and workers."""
        model.config.use_cache = False
        for module in model.modules():
            if isinstance(module, torch.nn.Dropout):
                module.p = 0.0
            for name in ("attention_dropout", "dropout_prob", "dropout"):
                if isinstance(getattr(module, name, None), float):
                    setattr(module, name, 0.0)


class Reranker(Embedder):
    """A cross-encoder: a sequence classifier with one output, for a query and a document together."""

    auto_class: ClassVar[Any] = AutoModelForSequenceClassification


def get_model_kind(config: Any) -> CausalLm:
    """The kind of the model with `config`. A multimodal checkpoint is loaded whole, as its published class."""
    if (task := get_pooling_task(config)) is not None:
        return Embedder() if task == "embed" else Reranker()
    return kind if (kind := ImageTextToText()).supports(config) else CausalLm()


def find_parts(model: Any) -> ModelParts:
    return get_model_kind(model.config).find_parts(model)


def unwrap_peft(model: Any) -> Any:
    """The `transformers` model inside a PEFT wrapper."""
    return model.get_base_model() if hasattr(model, "get_base_model") else model


def get_image_inputs(model: torch.nn.Module) -> ImageInputs | None:
    """What feeds images to a model from `load_model`; None if it has no vision tower or no processor."""
    inputs = ImageInputs.find(unwrap_peft(model).base_model)
    return inputs if inputs is not None and inputs.processor is not None else None


def enable_feature_cache(model: torch.nn.Module, *identity: object, trained_parts: Collection[str] = ()) -> None:
    """Caches image features on disk, if `model` has a tower that is not among `trained_parts`. `identity`: JSON values
    that determine its weights, such as digest, dtype and quantization. A part with an adapter is never cached."""
    inputs = get_image_inputs(model)
    parts = find_parts(model)
    if inputs is None or inputs.processor is None or "tower" in trained_parts:
        return
    inputs.caches_projector = "projector" not in trained_parts
    if inputs.caches_projector or not any(name.startswith(parts.tower) for name in parts.projector):
        inputs.cache = FeatureCache.open(transformers.__version__, inputs.processor.digest, *identity)


def _has_weights(module: torch.nn.Module) -> bool:
    return next(module.parameters(), None) is not None
