"""A job that trains a model."""

from __future__ import annotations

from typing import Annotated, Any, Literal, cast

from pydantic import Field, field_validator, model_validator

from lmray.adapters.base import Adapter
from lmray.components import ADAPTERS, METHODS, OPTIMIZERS, SCHEDULES, SHARDINGS, TRACKERS
from lmray.config import Config, Member
from lmray.config.search import Seed
from lmray.data.spec import DataSpec
from lmray.job.base import EvaluateArgs, Job, Output
from lmray.methods.base import Method
from lmray.models.spec import ModelSpec
from lmray.optim.base import OptimizerConfig
from lmray.resources.spec import Resources
from lmray.schedules.base import Schedule
from lmray.sharding.base import Sharding
from lmray.trackers.base import Tracker

Fraction = Annotated[float, Field(ge=0.0, le=1.0)]


class TrainArgs(Config):
    per_device_train_batch_size: Annotated[int, Field(ge=1)] = 8
    """Rows of one forward pass on one worker."""
    gradient_accumulation_steps: Annotated[int, Field(ge=1)] = 1
    """Forward passes per optimizer step. The curve depends on the product with the batch size only."""
    optim: Annotated[OptimizerConfig, Member(OPTIMIZERS)] = Field(
        default=cast(Any, "adamw_torch"), validate_default=True
    )
    """The optimizer, by the names of Hugging Face."""
    learning_rate: Annotated[float, Field(gt=0.0)] = 2e-4
    lr_scheduler_type: Annotated[Schedule, Member(SCHEDULES)] = Field(
        default=cast(Any, "cosine"), validate_default=True
    )
    """What the learning rate does after the warm-up."""
    warmup_ratio: Fraction = 0.05
    """Share of all steps over which the learning rate rises from zero."""
    weight_decay: Annotated[float, Field(ge=0.0)] = 0.0
    max_grad_norm: Annotated[float, Field(gt=0.0)] = 1.0
    gradient_checkpointing: bool = False
    """Keep the inputs of decoder layers only and run them again for their gradients: less memory, a third more time."""
    neftune_noise_alpha: Annotated[float, Field(gt=0.0)] | None = None
    """Noise on embeddings while training (NEFTune), 5 to 15 in its paper. Empty: none."""
    torch_compile: bool = False
    """Compile decoder layers when they first run: `train.compile_seconds` says how long that took."""
    num_train_epochs: Annotated[float, Field(gt=0.0)] = 1.0
    max_steps: Annotated[int, Field(ge=1)] | None = None
    """Optimizer steps; overrides `num_train_epochs`."""
    eval_steps: Annotated[int, Field(ge=1)] | None = None
    """Held-out loss every this many steps, besides the end. Empty: at the end only."""
    save_steps: Annotated[int, Field(ge=1)] = 50
    """A checkpoint every this many steps, besides the end."""
    early_stopping_patience: Annotated[int, Field(ge=1)] | None = None
    """Ends the run after so many held-out evaluations without improvement. Empty: it goes to its last step."""
    early_stopping_threshold: Annotated[float, Field(ge=0.0)] = 0.0
    """Nats/token by which the best held-out loss so far must be beaten to count as an improvement."""
    load_best_model_at_end: bool = False
    """The result is the model of the lowest held-out loss instead of the last."""
    divergence_factor: Annotated[float, Field(gt=1.0)] | None = 3.0
    """The run fails once its loss was above this multiple of its running median for five steps in a row, and at least
    one nat/token above it. Empty: it goes on however high the loss. A loss that is not finite always ends it."""
    seed: Seed = 0

    @model_validator(mode="after")
    def _watched(self):
        for name in ("early_stopping_patience", "load_best_model_at_end"):
            if getattr(self, name) and not self.eval_steps:
                raise ValueError(f"`{name}` needs held-out losses; hint: set `eval_steps`, like `eval_steps: 50`")
        return self


class TrainJob(Job):
    kind: Literal["train"] = "train"
    model: ModelSpec
    data: DataSpec
    method: Annotated[Method, Member(METHODS)]
    adapter: Annotated[Adapter, Member(ADAPTERS)]
    sharding: Annotated[Sharding, Member(SHARDINGS)]
    train: TrainArgs = Field(default_factory=lambda: TrainArgs())
    evaluate: EvaluateArgs = EvaluateArgs()
    resources: Resources = Resources()
    output: Output | None = None
    report_to: tuple[Annotated[Tracker, Member(TRACKERS)], ...] = ()
    """Trackers that are shown the run besides its own report."""

    @property
    def kept(self) -> Literal["adapter", "model"]:
        """What is kept: an adapter, or a whole model."""
        return "model" if self.method.prunes or not self.method.answers else self.adapter.kept

    @field_validator("report_to")
    @classmethod
    def _each_once(cls, value: tuple[Tracker, ...]):
        names = [tracker.name for tracker in value]
        if len(set(names)) < len(names):
            raise ValueError(f"names a tracker twice: {', '.join(names)}")
        return value

    @model_validator(mode="after")
    def _answered(self):
        asking, apart = self.method.asking, self.resources.answer_workers
        if apart and (asking is None or self.adapter.kept == "model"):
            found = (
                f"`{self.method.name}` asks nobody" if asking is None else "they are sent adapters, not whole models"
            )
            raise ValueError(f"has `resources.answer_workers`, and {found}; hint: leave them out")
        if asking is not None and asking.engine.name != "native" and not apart:
            raise ValueError(f"`{asking.engine.name}` needs workers of its own; hint: `resources.answer_workers: 1`")
        return self

    @model_validator(mode="after")
    def _held_out(self):
        if self.evaluate.tasks and not self.method.answers:
            raise ValueError(
                f"`{self.method.name}` keeps a model that answers nothing; hint: `evaluate: {{tasks: []}}`"
            )
        if self.data.eval is None and (self.evaluate.needs_data or self.train.eval_steps):
            raise ValueError("evaluates but holds no data out; hint: add `eval: {split: 0.1}` under `data`")
        return self
