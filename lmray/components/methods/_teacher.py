"""Sections of a distillation job: the teacher, and the sampling of the student's completions."""

from __future__ import annotations

from typing import Annotated, Any, Literal, cast

from pydantic import Field

from lmray.component_types import ENGINES
from lmray.config import Component, Config
from lmray.config.short_forms import ShortForm, ShortSection
from lmray.inference.engines.base import EngineConfig
from lmray.models.spec import MODEL_PATH


class TeacherSpec(ShortSection):
    """A frozen model with the student's vocabulary. The student's `dtype` and `trust_remote_code` apply to it."""

    short_form = ShortForm(string="source", example="`OWNER/NAME`, or `{source: OWNER/NAME, quantization: nf4}`")

    source: Annotated[str, MODEL_PATH]
    """Written like `model.source`: a Hub id, a folder, `artifact:NAME` and so on."""
    revision: str | None = None
    """Commit, tag or branch of a Hub id."""
    quantization: Literal["nf4", "int8"] | None = None
    """Quantization of its linear layers to 4 or 8 bits."""


class OnPolicy(Config):
    """A rollout round samples one completion for each of its prompts, and then trains on them."""

    num_prompts: Annotated[int, Field(ge=1)] = 16
    """Prompts per rollout round."""
    max_completion_length: Annotated[int, Field(ge=1)] = 256
    """Maximum tokens per completion. Prompt and completion together are also limited by `data.max_length`."""
    temperature: Annotated[float, Field(gt=0.0, le=2.0)] = 1.0
    """Sampling temperature."""
    engine: Annotated[EngineConfig, Component(ENGINES)] = Field(default=cast(Any, "native"), validate_default=True)
    """Inference engine that samples the completions. A larger `max_batch_size` is faster and needs more memory."""
