"""The pipeline job: a graph of named steps, with gates, promotions and exports."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal, cast

from pydantic import (
    Field,
    GetCoreSchemaHandler,
    GetJsonSchemaHandler,
    StringConstraints,
    ValidationError,
    ValidatorFunctionWrapHandler,
    field_validator,
    model_validator,
)
from pydantic_core import CoreSchema, ErrorDetails, InitErrorDetails, PydanticCustomError, core_schema

from lmray.config import Config, Document, HoldsPath, dump_written
from lmray.config.base import ClassSelector, annotate_schema, dump_member
from lmray.config.short_forms import ShortForm, ShortSection, expand_short_forms
from lmray.errors import did_you_mean
from lmray.job.base import Job
from lmray.job.evaluate import EvaluateJob
from lmray.job.federate import FederateJob
from lmray.job.gate import DEFAULT_GATE, GRAMMAR, Gate
from lmray.job.generate import GenerateJob
from lmray.job.graph import GraphProblem, check_graph
from lmray.job.step_defaults import assume_choices, find_inheriting_steps, list_ungated_steps, make_inherited_data
from lmray.job.sweep import SweepJob
from lmray.job.synthesize import SynthesizeJob
from lmray.job.train import TrainJob
from lmray.scheduling.queue import ResourceRequest

STEP_KINDS: dict[str, type[Job]] = {
    "train": TrainJob,
    "evaluate": EvaluateJob,
    "sweep": SweepJob,
    "federate": FederateJob,
    "generate": GenerateJob,
    "synthesize": SynthesizeJob,
}
"""Kinds of job that terminate with a result."""
StepName = Annotated[str, StringConstraints(pattern=r"^\w[\w\-]{0,31}$")]


class JobByKind(ClassSelector):
    """Annotation: the field holds a job, whose `kind` selects its type."""

    def __get_pydantic_core_schema__(self, source: type, handler: GetCoreSchemaHandler):
        serialization = core_schema.plain_serializer_function_ser_schema(dump_member, info_arg=True, when_used="always")
        return core_schema.no_info_plain_validator_function(self.decode, serialization=serialization)

    def __get_pydantic_json_schema__(self, schema: CoreSchema, handler: GetJsonSchemaHandler) -> dict[str, Any]:
        options = []
        for cls in STEP_KINDS.values():
            body = dict(handler.resolve_ref_schema(handler(cls.__pydantic_core_schema__)))
            annotate_schema(body, cls)
            body["required"] = ["kind", *(name for name in body["required"] if name != "name")]
            options.append(body)
        return {"anyOf": options}

    def select_class(self, value: object) -> type[Job] | None:
        return STEP_KINDS.get(str(value.get("kind"))) if isinstance(value, Mapping) else None

    def decode(self, value: object) -> Job:
        """The job that `value` describes; one built in Python is accepted."""
        if isinstance(value, tuple(STEP_KINDS.values())):
            return value
        if (cls := self.select_class(value)) is not None:
            return cls.model_validate(value)
        kind = getattr(value, "kind", None) or (value.get("kind") if isinstance(value, Mapping) else None)
        found = f"is a job of kind `{kind}`, which cannot be a step" if kind else "is not a job: it has no `kind`"
        other = "`lmray run` it by itself" if kind in ("serve", "pipeline") else did_you_mean(str(kind), STEP_KINDS)
        if isinstance(value, str):  # the reader has already expanded those in the pipeline's own file
            found = f"`{value}` is a file, and only the pipeline's own file can name one"
            other = "write it there; a command changes single values, like `steps.train.job.train.max_steps=20`"
        hint = other or "name a job file, like `job: ../train/demo.yaml`"
        raise _to_error(GraphProblem((), found, ", ".join(STEP_KINDS), hint))


class Promotion(ShortSection):
    """Promotes an artifact version to a stage, as `lmray artifacts promote` does. A string sets `artifact`."""

    short_form = ShortForm(string="artifact", example="`ARTIFACT`, or `{artifact: ARTIFACT, stage: staging}`")

    artifact: str
    """`NAME@VERSION`, like `${steps.train.artifact}`."""
    stage: Literal["candidate", "staging", "production"] = "production"
    """The stage that the version is promoted to."""
    force: bool = False
    """Promotes to production although the verdict refuses the version, as `--force` does. The audit log records it. A
    failed gate of this pipeline still ends the pipeline."""


class Export(ShortSection):
    """Exports an artifact, as `lmray artifacts export` does. A string sets `artifact`."""

    short_form = ShortForm(string="artifact", example="`ARTIFACT`, or `{artifact: ARTIFACT, format: gguf}`")

    artifact: str
    """The artifact to export, like `${steps.train.artifact}`."""
    folder: Annotated[str | None, HoldsPath(is_output=True)] = None
    """Must be new or empty. Default: a folder with the step's name in the pipeline's run folder."""
    format: Literal["hf", "peft", "gguf"] = "hf"
    """`hf`, `gguf`: the merged model; `peft`: the adapter alone."""
    trust_remote_code: bool = False
    """Lets the model's own Python code run for the merge. Set it only if you trust its authors."""

    @model_validator(mode="after")
    def _check_remote_code(self) -> Export:
        if self.trust_remote_code and self.format == "gguf":
            raise ValueError("a model that needs its own code cannot be written as GGUF; hint: `format: hf`")
        return self


class Step(Config):
    """One step: a job, a promotion or an export."""

    job: Annotated[Job, JobByKind()] | None = None
    """A job of any kind but `serve` and `pipeline`. Its strings may refer to outputs of earlier steps:
    `${steps.train.artifact}`, `${steps.train.run}`, `${steps.generate.answers}`, `${steps.synthesize.data}`. A
    training, an evaluation or a synthesis without `data` takes that of the training that it follows, with its split."""
    promote: Promotion | None = None
    """A promotion runs after every gated step that does not depend on it."""
    export: Export | None = None
    """Writes an artifact to a folder, for use outside lmray."""
    gate: tuple[str, ...] = ()
    """Conditions on the job's metrics, or the pipeline fails: `eval.loss <= 1.2`, or against the production version,
    `eval.exact_match >= production.eval.exact_match`. With `in every group` at its end, a comparison fails if a source,
    a label or a value of `evaluate.group_by` is significantly worse. Default before a promotion: `auto`, by which the
    task's score must beat the base model's, and be within 0.02 of production's. `[]`: none."""
    after: tuple[str, ...] = ()
    """Dependencies besides the steps that this one refers to."""

    @property
    def named_gates(self) -> list[Gate]:
        """Its comparisons, without those that `auto` stands for."""
        return [Gate.parse(text) for text in self.gate if text != DEFAULT_GATE]

    def with_chosen_gate(self, gate: tuple[str, ...]) -> Step:
        """A copy with `gate`, which does not count as written."""
        step = self.model_copy(update={"gate": gate})
        step.model_fields_set.discard("gate")
        return step

    @field_validator("gate")
    @classmethod
    def _check_gates(cls, value: tuple[str, ...]):
        problems = []
        for index, text in enumerate(value):
            if text == DEFAULT_GATE:
                continue
            try:
                Gate.parse(text)
            except ValueError as error:
                found, _, hint = str(error).partition("; hint: ")
                problems.append(GraphProblem((index,), found, GRAMMAR, hint))
        if problems:
            raise _to_validation_error(cls, problems)
        return value

    @model_validator(mode="after")
    def _check_action(self):
        given = [one for one in ("job", "promote", "export") if getattr(self, one) is not None]
        if len(given) != 1:
            actions = " and ".join(f"`{one}`" for one in given) or "nothing to do"
            raise ValueError(f"has {actions}; hint: give it one of `job`, `promote` and `export`")
        if self.gate and self.job is None:
            raise ValueError(
                f"has a gate, but a step with `{given[0]}` reports no metrics; hint: move it to the job's step"
            )
        return self


class PipelineJob(Job):
    kind: Literal["pipeline"] = "pipeline"
    steps: Annotated[dict[StepName, Step], Field(min_length=1)]
    """Steps by name. A step's run is called `PIPELINE.STEP`."""
    max_concurrent_steps: Annotated[int, Field(ge=1)] = 2
    """Independent steps run concurrently, up to this many and as far as the machine or cluster has capacity."""

    def request_resources(self) -> ResourceRequest:
        """A pipeline requests the resources of its largest step."""
        requests = [step.job.request_resources() for step in self.steps.values() if step.job is not None]
        largest = max(requests, key=lambda request: request.size, default=ResourceRequest())
        return self._add_queue_terms(largest)

    @model_validator(mode="wrap")
    @classmethod
    def _check_graph(cls, value: object, handler: ValidatorFunctionWrapHandler):
        """Reports problems of the graph together with those within steps."""
        if isinstance(value, cls):
            return handler(value)
        if isinstance(value, dict):  # the graph is read from plain trees
            value = expand_short_forms(cls, Document("pipeline", value)).tree
        value = _name_jobs(value)
        steps = _to_tree(value.get("steps")) if isinstance(value, Mapping) else None
        steps = (
            {name: step for name, step in steps.items() if isinstance(step, dict)} if isinstance(steps, dict) else {}
        )
        inheriting = find_inheriting_steps(steps)
        for name, training in inheriting.items():
            assert isinstance(value, Mapping)
            steps[name]["job"]["data"] = make_inherited_data(training)
            value = {**value, "steps": {**value["steps"], name: steps[name]}}

        problems = [
            _to_details(GraphProblem(("steps", *one.place), one.found, one.allowed, one.hint))
            for one in check_graph({name: assume_choices(step) for name, step in steps.items()})
        ]
        try:
            pipeline = handler(value)
        except ValidationError as error:
            if not problems:
                raise
            problems = [*map(_restore_details, error.errors(include_url=False)), *problems]
        if problems:
            raise ValidationError.from_exception_data(cls.__name__, problems)

        for name in inheriting:
            pipeline.steps[name].job.model_fields_set.discard("data")
        ungated = list_ungated_steps(steps)
        for name, step in pipeline.steps.items():
            if "gate" not in step.model_fields_set:
                pipeline.steps[name] = step.with_chosen_gate((DEFAULT_GATE,) if name in ungated else ())
        return pipeline

    @model_validator(mode="after")
    def _check_storage(self):
        for name, step in self.steps.items():
            if step.job is not None and step.job.storage not in (None, self.storage):
                found = f"step `{name}` has its own store, but runs in the pipeline's"
                raise ValueError(f"{found}; hint: remove its `storage`")
        return self


def _name_jobs(value: object) -> object:
    """`value` with each step's job named `PIPELINE.STEP`."""
    if not isinstance(value, Mapping) or not isinstance(value.get("steps"), Mapping):
        return value
    steps = {}
    for key, step in value["steps"].items():
        name = f"{value.get('name')}.{key}"
        job = step.job if isinstance(step, Step) else None
        if job is not None:
            steps[key] = step.model_copy(update={"job": _rename(job, name)})
        elif isinstance(step, Mapping) and isinstance(step.get("job"), Mapping):
            steps[key] = {**step, "job": _rename_tree(step["job"], name)}
        elif isinstance(step, Mapping) and isinstance(step.get("job"), Job):
            steps[key] = {**step, "job": _rename(step["job"], name)}
        else:
            steps[key] = step
    return {**value, "steps": steps}


def _rename(job: Job, name: str) -> Job:
    """`job` with the name of its step. A training keeps the artifact that its own name has given it."""
    changes: dict[str, object] = {"name": name}
    if isinstance(job, TrainJob) and job.name != name:
        changes["output"] = job.output
    return job.model_copy(update=changes)


def _rename_tree(job: Mapping[str, object], name: str) -> dict[str, object]:
    """`_rename` for a job that is not decoded yet."""
    renamed = {**job, "name": name}
    output = job.get("output", {})
    if job.get("kind") == "train" and job.get("name", name) != name and isinstance(output, Mapping):
        renamed["output"] = {"artifact": job["name"], **output}
    return renamed


def _to_tree(value: object) -> object:
    """`value` as a plain tree of what is written, including the parts built in Python."""
    if isinstance(value, Config):
        return dump_written(value)
    if isinstance(value, Mapping):
        return {key: _to_tree(inner) for key, inner in value.items()}
    return [_to_tree(inner) for inner in value] if isinstance(value, list | tuple) else value


def _to_error(fault: GraphProblem) -> PydanticCustomError:
    context = {"found": fault.found, "allowed": fault.allowed, "hint": fault.hint}
    return PydanticCustomError("member", "{found}", context)


def _to_details(fault: GraphProblem) -> InitErrorDetails:
    return {"type": _to_error(fault), "loc": fault.place, "input": None}


def _to_validation_error(cls: type, problems: list[GraphProblem]) -> ValidationError:
    return ValidationError.from_exception_data(cls.__name__, [_to_details(one) for one in problems])


def _restore_details(error: ErrorDetails) -> InitErrorDetails:
    """Converts a reported error back, to raise it together with others."""
    kind = error["type"]
    if kind in ("member", "name"):
        kind = PydanticCustomError(kind, "{message}", {**error.get("ctx", {}), "message": error["msg"]})
    details = {"type": kind, "loc": error["loc"], "input": error["input"], "ctx": error.get("ctx") or {}}
    return cast(InitErrorDetails, details)
