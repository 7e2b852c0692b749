"""The `model.vision` section of a job."""

from __future__ import annotations

from pydantic import Field, JsonValue

from lmray.config import Config


class VisionSpec(Config):
    """What is trained of a vision-language model besides its language model, and how its images are prepared."""

    freeze_tower: bool = True
    """Freezes the vision tower. False: the adapter trains it like the language model."""
    freeze_projector: bool = True
    """Freezes the projector between tower and language model. False: the adapter trains it like the language model.
    While both are frozen, the features of each image are computed once and cached on disk."""
    processor_kwargs: dict[str, JsonValue] = Field(default_factory=dict)
    """Settings of the model's processor, such as `do_image_splitting: false` or `size`, for training, evaluation and
    serving. They are saved with the result, so exports carry them."""

    @property
    def trained_parts(self) -> tuple[str, ...]:
        """The parts besides the language model that are trained, as `ModelParts` names them."""
        frozen = {"tower": self.freeze_tower, "projector": self.freeze_projector}
        return tuple(part for part, is_frozen in frozen.items() if not is_frozen)
