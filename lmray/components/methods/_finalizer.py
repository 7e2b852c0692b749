"""The merge as a `ModelFinalizer`, for plug-ins that extend a built-in method's conversion. The built-in methods
themselves are converted from folder to folder; see `lmray.train.saving.conversion`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import torch
    from transformers import PreTrainedModel


@dataclass(frozen=True)
class MergingFinalizer:
    """Merges the adapter in memory, if there is one. `as_classifier`: the model has a score head."""

    as_classifier: bool = False

    def finalize(self, adapted: Any, dtype: torch.dtype) -> PreTrainedModel:
        from lmray.models.loading.classifier import to_classifier
        from lmray.models.merge_in_memory import merge_and_round
        from lmray.models.precision import cast_weights

        compute_dtype = adapted.config.dtype or adapted.dtype
        merged = merge_and_round(adapted, dtype) if hasattr(adapted, "get_base_model") else cast_weights(adapted, dtype)
        return to_classifier(merged) if self.as_classifier else cast_weights(merged, compute_dtype)

    def write_metadata(self, folder: Path, model: PreTrainedModel, parent: Mapping[str, Any]) -> None:
        """Writes nothing: the model's config is sufficient."""
