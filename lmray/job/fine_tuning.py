"""The `fine_tuning` section of a serving job, which switches on OpenAI's files and fine-tuning API."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal

from pydantic import Field, JsonValue, field_validator, model_validator

from lmray.config import Config, Document
from lmray.config.short_forms import expand_short_forms
from lmray.job.train import TrainJob
from lmray.scheduling.queue import Placement

MethodType = Literal["supervised", "dpo", "reinforcement"]
"""OpenAI's names of the methods."""


class FineTuning(Config):
    """Fine-tuning as a service. `fine_tuning: {}` allows LoRA on every served model."""

    base_models: tuple[str, ...] = ()
    """The served models that may be fine-tuned, by their names in requests. Empty: all."""
    job: dict[str, JsonValue] = Field(default_factory=dict)
    """Template of the training jobs: any fields of one, or `extends: FILE`. A request supplies `name`, `storage`,
    `output`, `data.train` and `data.eval`, and the served model its weights and chat format. What neither sets is
    chosen as by `lmray new train`."""
    by_method: dict[MethodType, dict[str, JsonValue]] = Field(default_factory=dict)
    """Changes to the template for one method, like `{reinforcement: {method: {max_completion_length: 64}}}`."""
    max_file_bytes: Annotated[int, Field(ge=1)] = 512 * 2**20
    """Maximum size of an uploaded file."""
    placement: Placement = "auto"
    """`reserved`: a job waits for cores and GPUs that no replica holds. `shared`: it trains on the head node beside the
    replicas, and reserves nothing. `auto`: `shared` for a single worker on a single machine with at most one GPU."""

    @field_validator("job")
    @classmethod
    def _expand_job(cls, template: dict[str, JsonValue]):
        return _expand_template(template)

    @field_validator("by_method")
    @classmethod
    def _expand_changes(cls, templates: dict[MethodType, dict[str, JsonValue]]):
        return {method: _expand_template(template) for method, template in templates.items()}

    @model_validator(mode="after")
    def _check_kind(self):
        if self.job.get("kind", "train") != "train":
            raise ValueError(f"`job` is of kind `{self.job['kind']}`; hint: the template is a training job")
        return self

    @model_validator(mode="after")
    def _check_no_episodes(self):
        for template in (self.job, *self.by_method.values()):
            refuse_episodes(template)
        return self


def _expand_template(template: dict[str, JsonValue]) -> dict[str, JsonValue]:
    """A template is merged with other trees before it is decoded, so it needs its long forms."""
    return expand_short_forms(TrainJob, Document("fine_tuning", template)).tree


def refuse_episodes(template: Mapping[str, Any]) -> None:
    """Raises ValueError if a job's template has tools or an environment: whoever has a key could choose their input."""
    evaluate = template.get("evaluate")
    tasks = evaluate.get("tasks") if isinstance(evaluate, Mapping) else None
    for section in (template.get("method"), *(tasks if isinstance(tasks, list) else ())):
        if isinstance(section, Mapping) and (section.get("environment") or section.get("tools")):
            hint = "run such a job with `lmray run` or `lmray submit`"
            raise ValueError(f"jobs of the fine-tuning API cannot have `environment` or `tools`; hint: {hint}")
