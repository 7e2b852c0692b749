"""The type of a loaded model. Import it under `TYPE_CHECKING`, because this module loads torch."""

from __future__ import annotations

from typing import TypeAlias

from peft import PeftModel
from transformers import PreTrainedModel

HFModel: TypeAlias = PreTrainedModel | PeftModel
"""A transformers model with or without adapters. A `PeftModel` forwards attributes such as `config` to its base."""
