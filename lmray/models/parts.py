"""The parts of a model: language model, vision tower and projector. Imports no torch."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class ModelParts:
    """Module names within the `transformers` model. The output head belongs to the language model."""

    decoder: str = ""
    """The language model without its head; empty if the model has no other parts."""
    tower: tuple[str, ...] = ()
    """The vision tower. Some contain their projector."""
    projector: tuple[str, ...] = ()
    """What maps the tower's output to the language model's embeddings."""
    other: tuple[str, ...] = ()
    """Encoders of other modalities, such as audio; they are never run."""

    @property
    def non_language(self) -> tuple[str, ...]:
        return (*self.tower, *self.projector, *self.other)

    def find_part(self, name: str) -> str:
        """`tower`, `projector`, `other` or `language`, for a module or parameter name; PEFT's prefix is ignored."""
        name = name.removeprefix("base_model.model.")
        for part in ("projector", "tower", "other"):  # the projector may lie within the tower
            if any(f"{name}.".startswith(f"{prefix}.") for prefix in getattr(self, part)):
                return part
        return "language"
