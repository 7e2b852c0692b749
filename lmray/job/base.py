"""The base class of jobs, and the sections that several kinds share.

A job is the validated, frozen form of a job file. The docstring of a field is its help text.
`lmray/job/changes.py` decides whether a job is that of a stored run.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Annotated, Any, Literal, Self, TypeVar, cast

from pydantic import (
    Field,
    PrivateAttr,
    SerializationInfo,
    ValidationError,
    field_validator,
    model_serializer,
    model_validator,
)

from lmray.common.redaction import redact_settings
from lmray.component_types import ENGINES, TASKS
from lmray.components.tasks.base import Task
from lmray.config import CHOSEN, Component, Config, Document, HoldsPath, Name, ShortForm, ShortSection, decode, dump
from lmray.config.annotations import OmitFromRunKey
from lmray.config.decode import dump_written, open_sections
from lmray.config.plugins import Plugin, allow_plugins, find_plugins, get_plugin
from lmray.config.short_forms import set_field, to_short_forms
from lmray.config.writer import format_yaml_lines
from lmray.inference.engines.base import EngineConfig
from lmray.models.spec import MODEL_PATH
from lmray.scheduling.queue import Cluster, ResourceRequest, to_request
from lmray.scheduling.resources.spec import Resources

if TYPE_CHECKING:
    from lmray.components.tasks.episodes import Episodes

GgufType = Literal["q8_0", "q4_k_m", "f32", "f16", "bf16"]
Quantization = Literal["fp8", "w8a8", "w4a16", "merged", GgufType]
Section = TypeVar("Section")


# The `evaluate:` section of a job.
class EvaluateArgs(Config):
    tasks: tuple[Annotated[Task, Component(TASKS)], ...] = ()
    """Evaluation tasks; see `lmray show tasks`. Default in a training job: by the kind of its answers."""
    base: bool = True
    """Also evaluate the base model, as `base.*`."""
    max_examples: Annotated[Annotated[int, Field(ge=1)] | None, CHOSEN] = None
    """Validation examples to generate completions for, spread evenly. Null: all. The loss always uses all."""
    max_new_tokens: Annotated[int, Field(ge=1), CHOSEN] = 128
    """Maximum tokens of each completion that is generated for a validation example."""
    temperature: Annotated[float, Field(ge=0.0, le=2.0)] = 0.0
    """Sampling temperature of the completions; 0 is greedy. A trained version records it, and is then served and
    scored with it. So in an evaluation job it applies to the other targets, such as the base model."""
    batch_size: Annotated[int, Field(ge=1)] = 16
    """Sequences that are generated concurrently; fewer if they do not fit the GPU. `lmray evaluate` computes the loss
    of as many at once, up to 8; a training run uses its micro-batch size."""
    engine: Annotated[EngineConfig, Component(ENGINES)] | None = None
    """The engine that runs the model; `vllm` splits one that exceeds a GPU. In an evaluation job it runs all tasks, on
    the worker's GPUs. In a training job it generates completions from the saved result, on the GPUs of rank 0's node.
    Empty: the model is loaded on one device."""
    group_by: tuple[str, ...] = ()
    """Columns of the data, like `[language]`, for each of whose values the report shows the scores. Scores by source
    and by label need no entry."""

    @field_validator("group_by")
    @classmethod
    def _drop_repeated(cls, columns: tuple[str, ...]):
        return tuple(dict.fromkeys(columns))

    @field_validator("tasks")
    @classmethod
    def _check_unique(cls, tasks: tuple[Task, ...]):
        names = [task.name for task in tasks]
        duplicates = sorted({name for name in names if names.count(name) > 1})
        if duplicates:
            raise ValueError(f"lists `{duplicates[0]}` more than once; its metrics would collide")

        # A plug-in names its own metrics, so they can collide with those of a task of another name.
        all_metrics = [metric for task in tasks for metric in task.metrics]
        for task in tasks:
            if not get_plugin(type(task)):
                continue
            shared = [metric for metric in task.metrics if all_metrics.count(metric) > 1]
            if shared:
                hint = "rename the plug-in's score"
                raise ValueError(f"`{task.name}` and another task report `{shared[0]}`; hint: {hint}")
        return tasks

    @model_validator(mode="after")
    def _check_base(self):
        if not self.base and any(task.needs_base for task in self.tasks):
            hint = "set `evaluate.base: true`, or, as a sweep's trials need, `against: reference`"
            raise ValueError(f"`against: base` needs the base model's completions; hint: {hint}")
        return self

    @model_validator(mode="after")
    def _check_pooling(self):
        if self.is_pooling and (len(self.tasks) > 1 or self.engine is not None):
            raise ValueError("`retrieval` runs an embedder or a reranker itself; hint: remove other tasks and `engine`")
        return self

    @model_validator(mode="after")
    def _check_temperature(self):
        if self.temperature and self._episode_temperature not in (None, self.temperature):
            found = f"`temperature` is {self.temperature:g}, but `episodes` runs at {self._episode_temperature:g}"
            raise ValueError(f"{found}; hint: give that task `temperature: {self.temperature:g}` too")
        return self

    @property
    def _episode_temperature(self) -> float | None:
        return next(
            (cast("Episodes", task).sampling_temperature for task in self.tasks if task.name == "episodes"), None
        )

    @property
    def scored_temperature(self) -> float:
        """The temperature of the scored completions, or else of the episodes, if those are all that is generated."""
        if any(task.needs == "answers" for task in self.tasks):
            return self.temperature
        return self._episode_temperature or self.temperature

    @property
    def is_pooling(self) -> bool:
        """Whether it evaluates an embedder or a reranker."""
        return any(task.needs == "pooling" for task in self.tasks)

    @property
    def needs_data(self) -> bool:
        """Whether a task needs a validation set."""
        return any(task.needs not in ("own_loss", "model") for task in self.tasks)


# The `output:` section of a job.
class Output(ShortSection):
    short_form = ShortForm(string="artifact", number="artifact", example="`NAME`, or `{artifact: NAME, quantize: fp8}`")

    artifact: Name
    """The name under which the result is registered in the model registry."""
    merge_base: Annotated[str | None, MODEL_PATH] = None
    """The model that an adapter is merged into, such as the original of a `-bnb-4bit` checkpoint. Default:
    `model.source`, dequantized."""

    quantize: Quantization | None = None
    """Makes the result a quantized full model, which is evaluated as saved. `fp8`, `w8a8` and `w4a16` are in the
    compressed-tensors format, for vLLM; `merged` is not quantized; the others are GGUF types. What was trained is
    registered as well, with the suffix `-unquantized`."""
    calibration_rows: Annotated[int, Field(ge=1)] = 256
    """Training sequences on which `w8a8` and `w4a16` are calibrated, at most all."""
    registry: bool = True
    """False: a training run leaves its result in the run folder, as the trials of a sweep do."""

    def extend_base(self, base: Mapping[str, Any]) -> dict[str, Any]:
        """What the artifact records of its base model: `base`, plus `merge_base` if that is set."""
        record = dict(base)
        if self.merge_base:
            record["merge_base"] = self.merge_base
        return record


@dataclass(frozen=True)
class Choices:
    """What a plan has chosen for a job. Jobs with the same values are equal, whoever chose them."""

    keys: frozenset[str] = field(default=frozenset(), compare=False)
    """The dotted keys that are set in the job, although the user did not write them."""
    lines: tuple[str, ...] = field(default=(), compare=False)
    """The plan's lines, with each choice and its reason."""
    are_made: bool = field(default=False, compare=False)


class Job(Config):
    """The base class of all jobs. A job is the validated, frozen form of a job file."""

    kind: str
    name: Name
    """The run's name: the same job under the same name resumes."""
    storage: Annotated[str | None, HoldsPath(is_output=True)] = None
    """Folder or bucket URL for runs and artifacts. Empty: `$LMRAY_STORE`, else `~/.lmray/store`."""
    priority: Annotated[int, OmitFromRunKey()] = 0
    """Among the jobs that wait on a cluster, a higher priority starts first, but stops no running job. Only the
    submitted job's priority counts, not the priority of a sweep's `job` or of a pipeline's step."""
    preemptible: Annotated[bool, OmitFromRunKey()] = True
    """When an endpoint needs the resources of this job, the job saves, waits in the cluster's queue, and resumes. Only
    the submitted job's setting counts. It has no effect with NVMe offload or `superlink`; an endpoint refuses it."""
    _choices: Choices = PrivateAttr(default=Choices())

    def __repr__(self) -> str:
        """The job as a short file: the fields that are set, without secrets."""
        tree = to_short_forms(self, dump_written(self))
        return "\n".join(format_yaml_lines(redact_settings(tree)))

    def __str__(self) -> str:
        return repr(self)

    @property
    def choices(self) -> Choices:
        return self._choices

    def with_choices(self, choices: Choices) -> Self:
        job = self.model_copy()
        job._choices = choices
        return job

    @model_validator(mode="after")
    def _check_preemptible(self):
        if self.preemptible and self.kind == "serve":
            raise ValueError(
                "an endpoint cannot be `preemptible`, since jobs give way to it; hint: remove `preemptible`"
            )
        return self

    @model_validator(mode="after")
    def _leave_gpus_to_others(self):
        """A job whose models all run on a server needs no GPU."""
        resources = getattr(self, "resources", None)
        if resources is None or "gpus_per_worker" in resources.model_fields_set or resources.accelerator_type:
            return self

        engine = getattr(self, "engine", None)
        has_server = getattr(self, "server", None) is not None or (engine is not None and not engine.loads_job_model)
        if has_server or getattr(self, "local_targets", None) == ():
            values = dict(resources) | {"gpus_per_worker": 0}
            object.__setattr__(self, "resources", Resources.model_construct(set(resources.model_fields_set), **values))
        return self

    def find_preemption_obstacle(self) -> str | None:
        """Returns why this job cannot give way, if it cannot. Such a job runs as if it were not `preemptible`."""
        if getattr(self, "superlink", None) is not None:
            return "sites behind `superlink` hold nothing of the cluster to give back"
        if not self._can_resume():
            return "training with NVMe offload cannot resume from a checkpoint"
        return None

    def list_inner_jobs(self) -> list[Job]:
        """Returns the job of a sweep or a federation, or the jobs of a pipeline's steps."""
        inner_jobs = [getattr(self, "job", None)]
        if self.kind == "pipeline":
            inner_jobs = [step.job for step in getattr(self, "steps", {}).values()]
        return [job for job in inner_jobs if job is not None]

    def _can_resume(self) -> bool:
        """Whether every training in this job, also in its inner jobs, can resume from a checkpoint."""
        sharding = getattr(self, "sharding", None)
        if sharding is not None:
            return sharding.can_resume
        return all(job._can_resume() for job in self.list_inner_jobs())

    @model_serializer(mode="wrap")
    def _serialize(self, handler, info: SerializationInfo) -> Any:
        tree = handler(self)
        if info.exclude_unset:  # a job that was built in Python has not set its `kind`, which decoding needs
            tree = {"kind": self.kind, **tree}
        self._omit_open_fields(tree)
        return tree

    def _omit_open_fields(self, tree: dict[str, Any]) -> None:
        """Removes the fields from `tree`, a dump of this job, that have no value until a plan chooses one."""

    def changed(self, values: dict[str, Any]) -> Any:
        """Returns a validated copy of this job with other values.

        Args:
            values: The new values by dotted key, such as `{"train.max_steps": 20}`. The plug-ins that they name are
                imported, unless an outer `allow_plugins` forbids that.

        Raises:
            ConfigError: The changed job is invalid.
        """
        # The copy is dumped and decoded like a job file, because pydantic's `model_copy` would skip validation.
        source = f"job `{self.name}`"  # stands in error messages where a file's name would
        tree = dump_written(self)
        for key, value in values.items():
            place = key.split(".")
            open_sections(tree, self, place if isinstance(value, Mapping) else place[:-1])

        document = Document(source, tree)
        for key, value in values.items():
            document = set_field(type(self), document, key.split("."), value, source)

        with allow_plugins():
            return decode(type(self), document).with_choices(self.choices)

    def request_resources(self) -> ResourceRequest:
        """Returns the resources that the job needs of a cluster. The queue decides by them when the job may start."""
        resources = getattr(self, "resources", None)
        if resources is None:  # not every kind has this section
            return self._add_queue_terms(ResourceRequest())
        return self._add_queue_terms(
            _to_open_request(resources), is_elastic=self.kind == "train" and resources.workers.elastic
        )

    def _add_queue_terms(self, request: ResourceRequest, *, is_elastic: bool = False) -> ResourceRequest:
        """Returns `request` with this job's priority and preemption settings, which override an inner job's."""
        is_preemptible = self.preemptible and self.find_preemption_obstacle() is None
        return replace(request, priority=self.priority, is_preemptible=is_preemptible, is_elastic=is_elastic)

    def resolve_gpus(self, cluster: Cluster) -> Self:
        """Returns this job with each `gpus_per_worker: auto` replaced by its number on `cluster`, in inner jobs too. If
        there is no `auto`, the same object is returned."""
        return _resolve_gpus(self, cluster)

    @property
    def has_auto_gpus(self) -> bool:
        """Whether this job or an inner job still has `gpus_per_worker: auto`."""
        return self.resolve_gpus(Cluster(())) is not self

    def list_plugins(self) -> list[Plugin]:
        """The plug-ins that this job uses."""
        return find_plugins(dump(self))


def _to_open_request(resources: Resources) -> ResourceRequest:
    """The request of `resources`, in which the default `auto` too asks for a GPU if there is one."""
    if resources.is_gpu_optional:
        return replace(to_request(resources), gpus=1, is_gpu_optional=True)
    return to_request(resources)


def _resolve_gpus(section: Section, cluster: Cluster) -> Section:
    """`Job.resolve_gpus` for any part of a job. Only what changes is copied, since a copied field counts as set."""
    if isinstance(section, Resources) and section.gpus_per_worker == "auto":
        request = _to_open_request(section).resolve_gpus(cluster)
        return section.model_copy(update={"gpus_per_worker": request.gpus})

    # The template of an endpoint's fine-tuning jobs is a plain tree. The endpoint's check reports what is wrong in it.
    if isinstance(section, dict) and section.get("gpus_per_worker") == "auto":
        with suppress(ValidationError):
            resources = _resolve_gpus(Resources.model_validate(section), cluster)
            return cast(Section, section | {"gpus_per_worker": resources.gpus_per_worker})

    if isinstance(section, tuple):
        items = tuple(_resolve_gpus(item, cluster) for item in section)
        return section if items == section else cast(Section, items)
    if not isinstance(section, Config | dict):
        return section

    changes = {}
    for key, inner in dict(section).items():
        resolved = _resolve_gpus(inner, cluster)
        if resolved is not inner:
            changes[key] = resolved
    if not changes:
        return section
    if isinstance(section, Config):
        return section.model_copy(update=changes)
    return cast(Section, section | changes)
