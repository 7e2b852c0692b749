"""Turns the `images` argument of a forward pass into the model's own inputs: features, token types and positions.

It is a pre-hook of the module that holds tower, projector and decoder, so it runs where sharded weights are gathered.
The tower runs on one image at a time, which makes an image's features independent of its batch, and cacheable.

Shapes: B sequences, T tokens, L tokens of one example.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import PIL.Image
import torch

from lmray.common.heartbeat import HEARTBEAT
from lmray.errors import ConfigError, DataError
from lmray.models.ops.transfer import copy_to_device
from lmray.models.peft_internals import AuxiliaryTrainingWrapper, BaseTunerLayer
from lmray.models.transformers_internals import ModelOutput
from lmray.models.vision.feature_cache import FeatureCache, Features
from lmray.models.vision.image import Image
from lmray.models.vision.processor import ImageProcessor

if TYPE_CHECKING:
    from transformers import PreTrainedModel

_ATTRIBUTE = "lmray_image_inputs"
_TOKEN_TYPES = ("mm_token_type_ids", "token_type_ids")
"""Arguments that mark image tokens, for M-RoPE or for bidirectional attention within an image."""
_GRID = "image_grid_thw"
_STACKED = "stacked"
"""The key in `Features` of the embeddings of a model that takes one tensor for all images."""
_LISTED = "listed"
"""The key in `Features` of the embeddings of a model that takes a list with one tensor for each image."""
_DEEPSTACK = "deepstack."
"""The prefix of the keys of embeddings that are added to the first decoder layers (Qwen3-VL)."""
DUMMY_SIZE = (64, 64)


@dataclass(eq=False)
class ImageInputs:
    """Feeds images to one model."""

    processor: ImageProcessor | None
    cache: FeatureCache | None = None
    """Set only if the tower's weights stay as they were loaded."""
    caches_projector: bool = True
    """Whether the projector's weights do too."""
    is_trained: bool = False
    """Whether tower or projector are trained."""
    max_over_ranks: Callable[[int], int] | None = None
    """Set if running the tower is collective. Every rank then runs it equally often, if need be on a dummy image."""

    def __post_init__(self) -> None:
        self._dummy_sum: torch.Tensor | None = None

    @classmethod
    def find(cls, body: torch.nn.Module) -> ImageInputs | None:
        return body.__dict__.get(_ATTRIBUTE)

    def install(self, body: PreTrainedModel) -> None:
        body.__dict__[_ATTRIBUTE] = self
        body.register_forward_pre_hook(self._replace_images, with_kwargs=True)
        body.get_decoder().register_forward_pre_hook(self._attach_dummies, with_kwargs=True)

    def check(self, body: Any) -> None:
        """Raises ConfigError unless the model takes precomputed image features."""
        if "mm_encoder_outputs" not in _list_arguments(body.forward) or not hasattr(body, "get_image_features"):
            found = f"`{body.config.model_type}` takes no precomputed image features, so it works with text only"
            raise ConfigError("model.source", found, hint="see the table of architectures in docs/models.md")

    def count_positions(self, body: torch.nn.Module, ids: Sequence[int], images: Sequence[Image]) -> int:
        """The position of the token after the prompt `ids`. With M-RoPE an image has fewer positions than tokens."""
        if not images or not hasattr(body, "get_rope_index"):
            return len(ids)
        assert self.processor is not None
        grids = torch.cat([self.processor.process(image)[_GRID] for image in images])
        return int(_compute_mrope(body, torch.tensor([ids]), grids).max()) + 1

    def _replace_images(
        self, body: PreTrainedModel, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[Any, dict[str, Any]]:
        images: Sequence[Image] = kwargs.pop("images", ())
        if images or self.max_over_ranks is not None:
            self.check(body)
            features = self.encode_all(body, images)
            if images:
                kwargs |= _make_inputs(body, kwargs, [features[image] for image in images])
        return args, kwargs

    def encode_all(self, body: PreTrainedModel, images: Sequence[Image]) -> dict[Image, Features]:
        """The features of each of `images`, from the cache or from tower and projector of `body`."""
        modules = [module for module in body.children() if module is not body.get_decoder()]
        cache = self.cache if self.caches_projector and _are_frozen(modules) else None
        cached = {image: cache.get(image.digest) if cache else None for image in dict.fromkeys(images)}
        features = {image: found for image, found in cached.items() if found is not None}
        missing = [image for image in cached if image not in features]
        num_calls = len(missing) if self.max_over_ranks is None else self.max_over_ranks(len(missing))
        for image in missing:
            with _as_frozen(modules) if cache else self._cache_tower(body, image):
                features[image] = self._encode(body, image)
            if cache:
                cache.put(image.digest, features[image])
        with _as_frozen(modules) if cache else nullcontext():
            dummies = [self._encode(body, PIL.Image.new("RGB", DUMMY_SIZE)) for _ in range(num_calls - len(missing))]
        sums = [tensor.sum() for dummy in dummies for tensor in dummy.values() if tensor.requires_grad]
        self._dummy_sum = torch.stack(sums).sum() if sums else None
        return features

    def _cache_tower(self, body: PreTrainedModel, image: Image) -> AbstractContextManager[None]:
        """Caches the output of a frozen tower before a trained projector, unless ranks must run it in step."""
        tower = body.get_encoder(modality="image")
        if self.cache is None or self.max_over_ranks is not None or not _are_frozen([tower]):
            return nullcontext()
        layers = getattr(body.config, "vision_feature_layer", ())
        return self.cache.wrap_tower(tower, image.digest, [layers] if isinstance(layers, int) else layers)

    def _encode(self, body: Any, image: Image | PIL.Image.Image) -> Features:
        if self.processor is None:
            hint = "add the published model's `preprocessor_config.json` and `processor_config.json`"
            raise DataError(f"model folder {body.config.name_or_path}", "has no image processor", hint=hint)
        HEARTBEAT.beat("vision tower")
        processed = self.processor.process(image)
        device = body.get_input_embeddings().weight.device
        inputs = {
            name: copy_to_device(processed[name], device)
            for name in _list_arguments(body.get_image_features) & {*processed}
        }
        output = body.get_image_features(**inputs, return_dict=True)
        pooled = output.pooler_output
        features = {_STACKED: pooled} if isinstance(pooled, torch.Tensor) else {_LISTED: torch.cat(list(pooled))}
        for index, layer in enumerate(output.get("deepstack_features") or ()):
            features[f"{_DEEPSTACK}{index}"] = torch.cat(list(layer))
        return features | ({_GRID: processed[_GRID]} if _GRID in processed else {})

    def _attach_dummies(
        self, _decoder: torch.nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[Any, Any]:
        """Adds the dummy images' features times zero to the embeddings, so that the backward pass reaches the tower.
        It also reaches the embeddings of a batch without images, because all ranks must pass the same layers."""
        dummy_sum = self._dummy_sum
        self._dummy_sum = None
        if dummy_sum is not None:
            kwargs["inputs_embeds"] = kwargs["inputs_embeds"] + 0 * dummy_sum.to(kwargs["inputs_embeds"].dtype)
        if self.is_trained and torch.is_grad_enabled() and not kwargs["inputs_embeds"].requires_grad:
            kwargs["inputs_embeds"] = kwargs["inputs_embeds"].detach().requires_grad_()
        return args, kwargs


def _are_frozen(modules: Sequence[torch.nn.Module]) -> bool:
    """Whether `modules` have no adapter, and need no gradient."""
    if any(isinstance(part, BaseTunerLayer | AuxiliaryTrainingWrapper) for top in modules for part in top.modules()):
        return False
    return not torch.is_grad_enabled() or not any(p.requires_grad for top in modules for p in top.parameters())


@contextmanager
def _as_frozen(modules: Sequence[torch.nn.Module]) -> Iterator[None]:
    """No gradient, dropout or autocast within the block, so that training and inference get the same features."""
    modes = [module.training for module in modules]
    for module in modules:
        module.eval()
    try:
        with torch.no_grad(), torch.autocast("cpu", enabled=False), torch.autocast("cuda", enabled=False):
            yield
    finally:
        for module, training in zip(modules, modes, strict=True):
            module.train(training)


def _make_inputs(body: PreTrainedModel, kwargs: dict[str, Any], features: Sequence[Features]) -> dict[str, Any]:
    """The model's arguments for the images with `features`, in the order of their tokens."""
    ids_BT = kwargs["input_ids"]
    arguments = _list_arguments(body.forward)
    columns = {key: [entry[key].to(ids_BT.device) for entry in features] for key in features[0]}
    pooled = torch.cat(columns[_STACKED]) if _STACKED in columns else columns[_LISTED]
    deepstack = [columns[f"{_DEEPSTACK}{index}"] for index in range(sum(_DEEPSTACK in key for key in columns))]
    output = ModelOutput(pooler_output=pooled, deepstack_features=deepstack)
    inputs: dict[str, Any] = {"mm_encoder_outputs": {"image": output}}
    inputs |= {name: (ids_BT == body.config.image_token_id).long() for name in _TOKEN_TYPES if name in arguments}
    if hasattr(body, "get_rope_index"):
        inputs[_GRID] = torch.cat(columns[_GRID])
        inputs["position_ids"] = _make_mrope_positions(body, ids_BT, kwargs.get("position_ids"), columns[_GRID])
    elif getattr(body.config.get_text_config(), "sliding_window", None) and arguments.intersection(_TOKEN_TYPES):
        inputs |= _make_packed_masks(body, ids_BT, kwargs.get("position_ids"))
    return inputs


def _make_packed_masks(body: Any, ids_BT: torch.Tensor, positions_BT: torch.Tensor | None) -> dict[str, Any]:
    """Gemma's attention masks, if examples are packed. In its sliding layers, `transformers` 5.27 looks
    up an image's tokens by their position in the example instead of their index in the sequence."""
    module: Any = sys.modules[type(body).get_image_features.__module__]
    config = body.config.get_text_config()
    make_masks = getattr(module, "create_masks_for_vision_model", None)
    if make_masks is None or positions_BT is None or not (positions_BT[:, 1:] == 0).any():
        return {}
    if config.model_type != "gemma3_text" and config.use_bidirectional_attention != "vision":
        return {}
    if config._attn_implementation not in ("sdpa", "eager"):
        found = f"`{config._attn_implementation}` cannot attend within the images of packed examples"
        raise ConfigError("model.attn_implementation", found, allowed="sdpa, eager")
    blocks_BT = module.get_block_sequence_ids_for_mask(ids_BT == body.config.image_token_id, ids_BT.device)
    empty_BT0 = ids_BT.new_empty((*ids_BT.shape, 0), dtype=body.dtype)
    examples_BT = (positions_BT == 0).cumsum(dim=1)
    same_B1TT = (examples_BT[:, :, None] == examples_BT[:, None, :])[:, None]

    def isolate(mask: torch.Tensor | None) -> torch.Tensor:
        if mask is None:  # plain causal attention
            return same_B1TT.tril()
        return mask.masked_fill(~same_B1TT, False if mask.dtype == torch.bool else torch.finfo(mask.dtype).min)

    masks = make_masks(config, empty_BT0, None, None, None, blocks_BT)
    return {"attention_mask": {name: isolate(mask) for name, mask in masks.items()}}


def _make_mrope_positions(
    body: PreTrainedModel, ids_BT: torch.Tensor, positions_BT: torch.Tensor | None, grids: Sequence[torch.Tensor]
) -> torch.Tensor:
    """(4, B, T) positions in the text, then in time, height and width. They restart with every packed example.
    Computed on the host, since it takes many reads for each."""
    device = ids_BT.device
    ids_BT = ids_BT.cpu()
    positions_BT = torch.arange(ids_BT.shape[1]).expand_as(ids_BT) if positions_BT is None else positions_BT.cpu()
    positions_4BT = positions_BT.expand(4, *ids_BT.shape).clone()
    remaining = iter(grids)
    for row, ids_T in enumerate(ids_BT):
        starts = torch.nonzero(positions_BT[row] == 0)[:, 0].tolist()
        for start, stop in zip(starts, [*starts[1:], len(ids_T)], strict=True):
            is_image_L = ids_T[start:stop] == body.config.image_token_id
            if num_images := int((is_image_L[1:] & ~is_image_L[:-1]).sum() + is_image_L[0]):
                own = torch.cat([next(remaining) for _ in range(num_images)]).cpu()
                positions_4BT[1:, row, start:stop] = _compute_mrope(body, ids_T[None, start:stop], own)[:, 0]
    return copy_to_device(positions_4BT, device)


def _compute_mrope(body: Any, ids_1L: torch.Tensor, grids: torch.Tensor) -> torch.Tensor:
    """(3, 1, L) M-RoPE positions of one example."""
    types_1L = (ids_1L == body.config.image_token_id).int()
    return body.get_rope_index(ids_1L, mm_token_type_ids=types_1L, image_grid_thw=grids)[0]


def _list_arguments(function: Callable[..., Any]) -> set[str]:
    return set(inspect.signature(function).parameters)
