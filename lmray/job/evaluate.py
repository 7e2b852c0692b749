"""The evaluation job: compares models on one dataset."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field, field_validator, model_validator

from lmray.components.methods.base import DataKind
from lmray.components.tasks._judge.config import ChatServer
from lmray.config import Config, HoldsPath, Name
from lmray.data.spec import DataSpec
from lmray.inference.engines.base import EngineConfig
from lmray.job.base import EvaluateArgs, Job
from lmray.models.spec import MODEL_PATH, ModelSpec
from lmray.scheduling.resources.spec import Resources
from lmray.store.metrics.names import get_metric

UNSEEN_ROWS = "validation rows"
"""The place that an error names if too few rows remain without the seen rows."""
SEEN_ROWS_FIELD = "data.score_seen_rows"


class Target(Config):
    """One model to evaluate: the job's or another, with or without an adapter, or one behind a chat server."""

    label: Name
    """The target's name in tables and reports, unique within the job."""
    model: Annotated[str | None, MODEL_PATH] = None
    """Another model, written like `model.source`; with `server`, its name there. For a loss, it must have the
    tokenizer of the job's model. Empty: the job's."""
    adapter: Annotated[str | None, HoldsPath(or_name=True)] = None
    """An artifact (`NAME`, `NAME@STAGE`, `NAME@VERSION`) or an adapter folder. Empty: no adapter."""
    num_fewshot: Annotated[int, Field(ge=0)] = 0
    """Few-shot examples from the training data before each prompt."""
    server: ChatServer | None = None
    """A server with OpenAI's chat completions API that runs `model`, and to which the prompts are sent."""
    system: str | None = None
    """With `server`: the system message, which explains the task that other targets have learned. Default: that of
    each row."""

    def is_name_on_server(self, field: str) -> bool:
        return field == "model" and self.server is not None

    @model_validator(mode="after")
    def _check_server(self):
        if self.server is None:
            if self.system is not None:
                raise ValueError("`system` is for a target with a `server`; hint: remove it")
        elif not self.model or self.model.startswith("artifact:") or self.adapter:
            raise ValueError("`server` needs the model's name there, and no `adapter`; hint: `model: gpt-4.1-mini`")
        return self


class EvaluateJob(Job):
    kind: Literal["evaluate"] = "evaluate"
    model: ModelSpec
    """The base model of every target that does not name its own."""
    data: DataSpec | None = None
    """The evaluation data. Optional if every task has its own. Without `eval`, the targets' training data is split as
    in their training, and all rows of other data are scored."""
    targets: Annotated[tuple[Target, ...], Field(min_length=1)]
    """The models to evaluate side by side. The run's own metrics are those of the last one."""
    evaluate: EvaluateArgs = EvaluateArgs()
    """The evaluation tasks, and how completions are generated for them."""
    resources: Resources = Resources()
    """The hardware of the one worker that evaluates."""
    tolerances: dict[str, Annotated[float, Field(ge=0.0)]] = Field(default_factory=dict)
    """Regression check: by metric, how much worse an artifact's version may be than in its first check, in the metric's
    unit. A new version is compared with the version that has passed last. The run fails on a larger regression, until
    `lmray evaluate --accept` accepts it."""
    unseen_by: tuple[str, ...] = ()
    """Further versions, like `faq@production`, whose training rows are left out, as those of the targets are. A model
    in its run's folder is named by its absolute path."""
    data_kind: DataKind = "answers"
    """Reads and splits the rows as a training does: `pairs` like DPO, `unpaired` like KTO, and `prompts` like GRPO. The
    chosen or desirable completion is the reference. Default: by the rows, or by the training that a step follows."""

    @property
    def engine(self) -> EngineConfig | None:
        """`evaluate.engine` as it starts: it holds one adapter at a time."""
        max_adapters = int(any(target.adapter for target in self.targets))
        return self.evaluate.engine and self.evaluate.engine.model_copy(update={"max_adapters": max_adapters})

    @property
    def local_targets(self) -> tuple[Target, ...]:
        """The targets that no chat server runs."""
        return tuple(target for target in self.targets if target.server is None)

    @property
    def has_open_tasks(self) -> bool:
        """Whether the plan has yet to choose the tasks."""
        return "tasks" not in self.evaluate.model_fields_set

    @property
    def reads_preferences(self) -> bool:
        return self.data_kind in ("pairs", "unpaired")

    @field_validator("tolerances")
    @classmethod
    def _check_directions(cls, value: dict[str, float]):
        for name in value:
            if not get_metric(name).better:
                raise ValueError(f"`{name}` is not a metric that is better when higher or lower, like `eval.loss`")
        return value

    @field_validator("targets")
    @classmethod
    def _check_labels(cls, value: tuple[Target, ...]):
        labels = [target.label for target in value]
        if duplicates := sorted({label for label in labels if labels.count(label) > 1}):
            raise ValueError(f"two targets are labeled `{duplicates[0]}`")
        return value

    @model_validator(mode="after")
    def _check_workers(self):
        if self.resources.workers.max != 1:
            raise ValueError(
                f"evaluation runs on one worker, not {self.resources.workers}; hint: set `resources.workers: 1`"
            )
        return self

    @model_validator(mode="after")
    def _check_engine(self):
        if (engine := self.evaluate.engine) is None:
            return self
        engine.check_spec(self.model)
        engine.check_resources(self.resources.num_gpus)
        for task in self.evaluate.tasks:
            if task.needs == "model":
                hint = "move it to a job without `evaluate.engine`"
                raise ValueError(f"task `{task.name}` runs the model itself, not on an engine; hint: {hint}")
            if not task.generates and not engine.supports_logprobs:
                found = f"task `{task.name}` needs log-probabilities, which engine `{engine.name}` does not return"
                raise ValueError(f"{found} as configured; hint: set `evaluate.engine.tokens: ids`")
        labels = [target.label for target in self.local_targets if target.model]
        if labels and not engine.loads_job_model:
            found = f"target `{labels[0]}` has its own `model`, which engine `{engine.name}` does not load"
            raise ValueError(f"{found}; hint: `evaluate.engine: vllm`, or evaluate it separately")
        return self

    @model_validator(mode="after")
    def _check_servers(self):
        servers = [target.label for target in self.targets if target.server is not None]
        if servers and not self.evaluate.tasks and not self.has_open_tasks:
            raise ValueError(f"no task scores the replies of target `{servers[0]}`; hint: set `evaluate.tasks: [f1]`")
        for task in self.evaluate.tasks:
            if servers and task.needs not in ("answers", "decisions"):
                found = f"task `{task.name}` needs more than the text that the server of target `{servers[0]}` gives"
                allowed = "tasks that score text or labels, such as `decision`, `accuracy`, `f1` and `judge`"
                raise ValueError(f"{found}; allowed: {allowed}; hint: remove `{task.name}`")
        return self

    @model_validator(mode="after")
    def _check_comparison(self):
        if len(self.targets) < 2 and any(task.needs_base for task in self.evaluate.tasks):
            raise ValueError("`against: base` needs two targets; hint: add the target `base`, or `against: reference`")
        return self

    @model_validator(mode="after")
    def _check_data(self):
        needs_data = self.evaluate.needs_data or self.has_open_tasks
        if self.data is None and (needs_data or any(target.num_fewshot for target in self.targets)):
            raise ValueError("its tasks need data, but it has no `data`; hint: add `data: FILE`")
        if self.data_kind != "answers" and (self.data is None or self.evaluate.is_pooling):
            raise ValueError("`data_kind` is for the `data` of a language model; hint: remove `data_kind`")
        return self
