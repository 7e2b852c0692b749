"""A model's `transformers` processor, for images only: it turns an image into tensors, and its placeholder into tokens.

Processors get decoded pixels, never a path or a URL, which they would open. They resize with Pillow wherever the model
has that backend, so that training and serving see the same pixels whether or not torchvision is installed.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from threading import Lock
from typing import TYPE_CHECKING, Any

import PIL.Image
import transformers

from lmray.errors import ArtifactError, ConfigError, DataError, did_you_mean
from lmray.models.quiet import quiet
from lmray.models.vision.image import Image
from lmray.store.storage.files import sha256_json, write_json

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

PROCESSOR_FILE = "processor_config.json"
IMAGE_PROCESSOR_FILE = "preprocessor_config.json"
PROCESSOR_FILES = (PROCESSOR_FILE, IMAGE_PROCESSOR_FILE, "video_preprocessor_config.json")
NUMPY_PROCESSORS = {
    ("Gemma3Processor", "Gemma3ImageProcessorPil"),
    ("Gemma4Processor", "Gemma4ImageProcessorPil"),
    ("Idefics3Processor", "Idefics3ImageProcessorPil"),
    ("LlavaProcessor", "CLIPImageProcessorPil"),
    ("Qwen2VLProcessor", "Qwen2VLImageProcessorPil"),
    ("Qwen2_5_VLProcessor", "Qwen2VLImageProcessorPil"),
    ("Qwen3VLProcessor", "Qwen2VLImageProcessorPil"),
}
"""The processors, each with its part for images, that a test has seen to give the same tokens without torch."""
_ATTRIBUTE = "lmray_image_processor"
_LOCK = Lock()
"""A processor's tokenizer must not be called from two threads at once."""


@dataclass(frozen=True)
class ImageProcessor:
    """The processor in a model folder, loaded on first use."""

    folder: Path
    digest: str
    """Digest of its settings."""
    trust_remote_code: bool = False

    @classmethod
    def find(cls, folder: Path, *, trust_remote_code: bool = False) -> ImageProcessor | None:
        """The processor in `folder`; None if it has none for images."""
        settings = _read_settings(folder)
        if not _get_image_settings(settings):
            return None
        return cls(folder, sha256_json(settings), trust_remote_code)

    @property
    def max_pixels(self) -> int | None:
        """The area to which Qwen's processors shrink an image. None if the settings name no limit."""
        settings = _get_image_settings(_read_settings(self.folder))
        return settings.get("max_pixels") or (settings.get("size") or {}).get("longest_edge")

    @property
    def placeholder(self) -> str:
        """The token that the chat template writes for an image, such as `<image>`."""
        return _load(self).image_token

    @property
    def token_ids(self) -> frozenset[int]:
        """Ids of the special tokens that images expand to."""
        return _find_token_ids(self)

    @property
    def needs_torch(self) -> bool:
        """Whether a process that expands images has to import torch. Raises ArtifactError."""
        processor = _load(self)
        return (type(processor).__name__, type(processor.image_processor).__name__) not in NUMPY_PROCESSORS

    def expand(self, text: str, images: Sequence[Image]) -> str:
        """Rendered `text` with each placeholder replaced by its image's tokens. Raises DataError if counts differ."""
        first, *rest = text.split(self.placeholder)
        if len(rest) != len(images):
            found = f"writes {len(rest)} `{self.placeholder}` for {len(images)} image(s)"
            raise DataError(
                "the chat template", found, hint="put images in user turns, and use the model's own template"
            )
        return first + "".join(self.expand_image(image) + after for image, after in zip(images, rest, strict=True))

    def expand_image(self, image: Image) -> str:
        """The text of the tokens that replace the placeholder of `image`. It depends only on the size."""
        return _expand_size(self, image.width, image.height)

    def process(self, image: Image | PIL.Image.Image) -> dict[str, Any]:
        """The processor's output for one image and its placeholder: `pixel_values`, `input_ids` and the like."""
        pixels = image.decode() if isinstance(image, Image) else image
        processor = _load(self)
        try:
            with _LOCK:
                processed = processor(
                    text=[processor.image_token],
                    images=[[pixels]],
                    add_special_tokens=False,
                    return_text_replacement_offsets=True,
                    return_tensors="pt" if transformers.is_torch_available() else "np",
                )
                return dict(processed)
        except ValueError as error:
            found = f"is rejected by the model's processor: {error}"
            raise DataError(f"an image of {pixels.width} x {pixels.height} pixels", found) from None

    def save(self, folder: Path) -> None:
        """Copies the processor's files into `folder`."""
        for name in PROCESSOR_FILES:
            if (self.folder / name).is_file() and not (folder / name).exists():
                shutil.copyfile(self.folder / name, folder / name)

    def save_with(self, folder: Path, kwargs: Mapping[str, Any]) -> None:
        """Writes the processor's files into `folder`, changed by `kwargs`. Raises ConfigError for unknown names."""
        processor = _load(self)
        settings = _read_settings(self.folder)
        own = {name for name in processor.to_dict() if name not in processor.get_attributes()} - {"processor_class"}
        for_images = set(processor.image_processor.valid_kwargs.__annotations__)
        for name in kwargs.keys() - own - for_images:
            found = f"{type(processor).__name__} has no setting `{name}`"
            allowed = sorted(own | for_images)
            hint = did_you_mean(name, allowed)
            raise ConfigError("model.vision.processor_kwargs", found, allowed=", ".join(allowed), hint=hint)
        image_settings = _get_image_settings(settings) | {name: kwargs[name] for name in kwargs.keys() & for_images}
        changed = {name: kwargs[name] for name in kwargs.keys() & own} | {"image_processor": image_settings}
        write_json(folder / PROCESSOR_FILE, settings.get(PROCESSOR_FILE, {}) | changed)
        write_json(folder / IMAGE_PROCESSOR_FILE, image_settings)


def set_image_processor(tokenizer: PreTrainedTokenizerBase, processor: ImageProcessor | None) -> None:
    tokenizer.__dict__[_ATTRIBUTE] = processor


def get_image_processor(tokenizer: PreTrainedTokenizerBase) -> ImageProcessor | None:
    """The processor beside a tokenizer from `load_tokenizer`; None for a text-only model."""
    return tokenizer.__dict__.get(_ATTRIBUTE)


def require_image_processor(tokenizer: PreTrainedTokenizerBase, where: str) -> ImageProcessor:
    """`get_image_processor` for input at `where` that has an image. Raises DataError for a text-only model."""
    if (processor := get_image_processor(tokenizer)) is None:
        hint = "use a vision-language model, such as `HuggingFaceTB/SmolVLM-256M-Instruct`"
        raise DataError(where, "has an image, but the model takes only text", hint=hint)
    return processor


def _read_settings(folder: Path) -> dict[str, Any]:
    paths = [folder / name for name in (PROCESSOR_FILE, IMAGE_PROCESSOR_FILE)]
    try:
        return {path.name: json.loads(path.read_bytes()) for path in paths if path.is_file()}
    except (OSError, ValueError) as error:
        raise ArtifactError(f"processor in {folder}", f"cannot be read: {error}", hint="download it again") from None


def _get_image_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    return settings.get(PROCESSOR_FILE, {}).get("image_processor") or settings.get(IMAGE_PROCESSOR_FILE, {})


@lru_cache(maxsize=4096)
def _expand_size(processor: ImageProcessor, width: int, height: int) -> str:
    return processor.process(PIL.Image.new("RGB", (width, height)))["text_replacement_offsets"][0][0]["replacement"]


@lru_cache(maxsize=16)
def _find_token_ids(processor: ImageProcessor) -> frozenset[int]:
    tokenizer = _load(processor).tokenizer
    outputs = [processor.process(PIL.Image.new("RGB", (side, side))) for side in (64, 2048)]  # a large one may be tiled
    ids = {token_id for output in outputs for token_id in output["input_ids"][0].tolist()}
    return frozenset(token_id for token_id, token in tokenizer.added_tokens_decoder.items() if token.special) & ids


@lru_cache(maxsize=16)
def _load(processor: ImageProcessor) -> Any:
    """Raises ArtifactError if the files are invalid, or if the processor needs a missing package."""
    where = f"processor in {processor.folder}"
    trust_remote_code = processor.trust_remote_code
    try:
        with quiet():
            return load_processor(processor.folder, trust_remote_code=trust_remote_code)
    except ImportError as error:
        found = f"needs a missing package: {' '.join(str(error).split())[:200]}"
        raise ArtifactError(where, found, hint="pip install 'lmray[vision]'") from None
    except (OSError, ValueError, TypeError, KeyError, AttributeError) as error:
        raise ArtifactError(where, f"cannot be loaded: {' '.join(str(error).split())[:200]}") from None


def load_processor(folder: Path, *, trust_remote_code: bool = False) -> Any:
    """The `transformers` processor in `folder`, without its parts for video and audio, which need torchvision."""
    options: Any = {"local_files_only": True, "trust_remote_code": trust_remote_code}
    names = [settings.get("processor_class") for settings in _read_settings(folder).values()]
    if name := next(filter(None, names), None):
        published: Any = getattr(transformers, name, None)
    else:
        published = transformers.PROCESSOR_MAPPING[type(transformers.AutoConfig.from_pretrained(folder, **options))]
    if published is None:
        return transformers.AutoProcessor.from_pretrained(folder, **options)
    parts = dict.fromkeys(published.get_attributes()) | {
        "tokenizer": transformers.AutoTokenizer.from_pretrained(folder, **options),
        "image_processor": transformers.AutoImageProcessor.from_pretrained(folder, backend="pil", **options),
    }
    return _allow_missing_parts(published).from_dict(published.get_processor_dict(folder, **options)[0] | parts)


def _allow_missing_parts(published: type) -> Any:
    """A subclass of a processor class that accepts None for any of its parts."""
    return type(published.__name__, (published,), {"check_argument_for_proper_class": lambda *_: None})
