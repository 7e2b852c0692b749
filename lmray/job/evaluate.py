"""A job that measures models beside each other."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field, field_validator, model_validator

from lmray.config import Config, HoldsPath, Name
from lmray.data.spec import DataSpec
from lmray.job.base import EvaluateArgs, Job
from lmray.metrics.names import metric
from lmray.models.spec import MODEL_PATH, ModelSpec
from lmray.resources.spec import Resources


class Target(Config):
    """One model to measure: the job's or another, alone or with an adapter."""

    label: Name
    model: Annotated[str | None, MODEL_PATH] = None
    """Another model than the job's, of the same tokenizer; written like `model.source`: `artifact:NAME@STAGE`, a
    folder, ... Empty: the job's."""
    adapter: Annotated[str | None, HoldsPath(or_name=True)] = None
    """`NAME`, `NAME@STAGE` or `NAME@VERSION` of an artifact, or an adapter's folder. Empty: the model alone."""
    num_fewshot: Annotated[int, Field(ge=0)] = 0
    """Solved examples of the training data put before each question."""


class EvaluateJob(Job):
    kind: Literal["evaluate"] = "evaluate"
    model: ModelSpec
    data: DataSpec | None = None
    """What to measure on. May be left out where every task brings its own."""
    targets: Annotated[tuple[Target, ...], Field(min_length=1)]
    evaluate: EvaluateArgs
    resources: Resources = Resources()
    tolerances: dict[str, Annotated[float, Field(ge=0.0)]] = Field(default_factory=dict)
    """By metric, how much worse an artifact may be than before, in the metric's unit. Its metrics are then kept in its
    record, and the run fails for one that got worse by more: something to run daily on what is in production."""

    @field_validator("tolerances")
    @classmethod
    def _comparable(cls, value: dict[str, float]):
        for name in value:
            try:
                better = metric(name).better
            except KeyError:
                better = ""
            if not better:
                raise ValueError(f"`{name}` is no metric of which more or less is better, like `eval.loss`")
        return value

    @field_validator("targets")
    @classmethod
    def _labels_differ(cls, value: tuple[Target, ...]):
        labels = [target.label for target in value]
        if twice := sorted({label for label in labels if labels.count(label) > 1}):
            raise ValueError(f"two targets are labelled `{twice[0]}`")
        return value

    @model_validator(mode="after")
    def _one_worker(self):
        if self.resources.workers.max != 1:
            raise ValueError(f"measures on one worker, not {self.resources.workers}; hint: set `resources.workers: 1`")
        return self

    @model_validator(mode="after")
    def _held_out(self):
        if self.data is None and (self.evaluate.needs_data or any(target.num_fewshot for target in self.targets)):
            raise ValueError("measures on data but has no `data`; hint: add `data: {train: ..., eval: ...}`")
        return self
