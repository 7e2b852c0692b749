"""`lmray check`, `show` and `schema`: inspect jobs and components without running them."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path
from types import NoneType, UnionType
from typing import TYPE_CHECKING, Annotated, Any, Literal, Union, get_args, get_origin

import typer

from lmray.cli.output import AsJson, Overrides, clean_stdout, emit, format_table, format_yaml
from lmray.cli.retraining import make_checked_command, suggest_choices
from lmray.cli.run import ConfigArgument
from lmray.component_types import COMPONENT_TYPES, PLUGIN_TYPES

if TYPE_CHECKING:
    from pydantic import BaseModel

    from lmray.train.planning.data_facts import PreviewSpan

TYPES = COMPONENT_TYPES | PLUGIN_TYPES
SHOW_HELP = f"""Show a job with all its defaults, or list the available components.

`lmray show models` shows the default model. A component type lists its implementations and their fields:
{", ".join(TYPES)}. `MODULE:CLASS` shows the fields of a plug-in."""


def check(
    config: ConfigArgument,
    overrides: Overrides = None,
    examples: Annotated[
        int, typer.Option("--examples", min=0, help="Number of training examples to show, with their loss mask.")
    ] = 2,
    cluster: Annotated[
        bool, typer.Option("--cluster", help="Plan for a cluster's nodes even if RAY_ADDRESS is not set.")
    ] = False,
    full: Annotated[
        bool, typer.Option("--full", help="Prepare all of large training data, as a run does, instead of a sample.")
    ] = False,
    as_json: AsJson = False,
    # For `lmray.check` on a cluster, which needs the text and the values of one check.
    with_lines: Annotated[bool, typer.Option("--with-lines", hidden=True)] = False,
) -> None:
    """Validate a job and print its plan. Trains nothing and writes no run."""
    from lmray.api.runner.checks import check_job
    from lmray.job import load

    with clean_stdout(as_json):
        job = load(config, *(overrides or ()))
        with suggest_choices(job, make_checked_command(config, overrides or ())):
            report = check_job(job, cluster=cluster, examples=examples, full=full)
    if with_lines:
        report.value["lines"] = report.lines
    emit(report.value, "\n".join(report.lines), as_json=as_json)
    if not as_json:
        _print_examples(report.examples)


def _print_examples(examples: list[list[PreviewSpan]]) -> None:
    """Highlights the tokens that contribute to the loss: in color on a terminal, otherwise between « and »."""
    from rich.console import Console
    from rich.text import Text

    console = Console(file=sys.stdout, soft_wrap=True, highlight=False, markup=False, emoji=False)
    colored = console.color_system is not None and not console.no_color
    for number, spans in enumerate(examples, start=1):
        style = "in green" if colored else "between « and »"
        console.print(Text(f"\nexample {number}, the loss is computed on the text {style}:"))
        text = Text()
        for span in spans:
            marked = span.text if colored or not span.supervised else f"«{span.text}»"
            text.append(marked, style="bold green" if span.supervised and colored else "")
        console.print(text)


def show(
    what: Annotated[
        str,
        typer.Argument(metavar="CONFIG|TYPE|models", help="A job file, a component type like `adapters`, or `models`."),
    ],
    overrides: Overrides = None,
    as_json: AsJson = False,
) -> None:
    if what == "models":
        _show_models(as_json)
        return
    from lmray.config import dump
    from lmray.config.plugins import REFERENCE, load_components, load_reference
    from lmray.job import load

    if what in TYPES or (re.fullmatch(REFERENCE, what) and not Path(what).exists()):
        with clean_stdout(True):
            classes = load_components(TYPES[what]) if what in TYPES else {what: load_reference(what)}
        described = {name: _describe(cls) for name, cls in classes.items()}
        emit({"family": what, "members": described}, _format_components(described) or "none installed", as_json=as_json)
        return
    with clean_stdout(True):  # a plug-in may print when it is imported
        job = load(what, *(overrides or ()))
    tree = dump(job)  # with its whole URLs, since the output is a job that can run
    emit(tree, _format_graph(job) + format_yaml(tree), as_json=as_json)


def _format_graph(job: Any) -> str:
    """A pipeline's step graph, as YAML comments; empty for other jobs."""
    if job.kind != "pipeline":
        return ""
    from lmray.pipeline.graph import format_graph

    head = f"steps in order; steps with the same number run concurrently, at most {job.max_concurrent_steps} at a time"
    return "".join(f"# {line}\n" for line in (head, *format_graph(job)))


def _show_models(as_json: bool) -> None:
    """Prints the default model. The JSON also lists the short names of models that stored versions use."""
    from lmray.cli.new import DEFAULT_MODEL
    from lmray.models.builtin import BUILTIN_MODELS
    from lmray.models.default_models import TEXT_MODELS

    fields = {"licence": "license", "sha256": "sha256", "origin": "origin", "source": "source"}  # by JSON key
    models = {name: {key: getattr(model, fields[key]) for key in fields} for name, model in BUILTIN_MODELS.items()}
    text = (
        f"{DEFAULT_MODEL} (Apache-2.0) is the default on CPUs. On GPUs, `lmray new train` chooses by their memory from "
        f"{', '.join(model.source for model in TEXT_MODELS)}. "
        "`model.source` accepts any causal language model on the Hub."
    )
    emit({"default": DEFAULT_MODEL, "models": models}, text, as_json=as_json)


def schema(
    kind: Annotated[
        str,
        typer.Argument(metavar="KIND", help="train, evaluate, sweep, federate, serve, generate, synthesize, pipeline"),
    ],
) -> None:
    """Print the JSON schema of a job kind, for editors."""
    from lmray.errors import ConfigError, did_you_mean
    from lmray.job import KINDS

    if kind not in KINDS:
        raise ConfigError(f"kind `{kind}`", "unknown", allowed=", ".join(KINDS), hint=did_you_mean(kind, KINDS))
    with clean_stdout(True):
        body = KINDS[kind].model_json_schema()
    parts = body.get("$defs", {})
    for part in (body, parts.get("TrainJob")):
        if part is not None:
            _allow_extends(part)
    if "Step" in parts:
        _allow_file(parts["Step"]["properties"])
    print(json.dumps(body, indent=2, ensure_ascii=False))


def _allow_extends(body: dict[str, Any]) -> None:
    """Allows `extends:`, in which case the parent file may supply the required fields."""
    body["properties"]["extends"] = {"type": "string", "description": "A parent job file that this one overrides."}
    body["anyOf"] = [{"required": ["extends"]}, {"required": body.pop("required", [])}]


def _allow_file(step: dict[str, Any]) -> None:
    """Allows a step to give its job as a file, with overrides in `changes`."""
    for option in step["job"]["anyOf"]:
        if "properties" in option:
            _allow_extends(option)
    step["job"]["anyOf"].append({"type": "string", "description": "A job file, relative to this one."})
    text = "Overrides of the job, by dotted key, like `train.max_steps: 20`."
    step["changes"] = {"type": "object", "description": text}


def _describe(cls: type[BaseModel]) -> dict[str, Any]:
    """Summary and fields of a component."""
    from lmray.config.field_docs import read_field_docs

    fields = {}
    strings = read_field_docs(cls)
    for name, field in cls.model_fields.items():
        default = None if field.is_required() else field.get_default(call_default_factory=True)
        fields[name] = {"type": _format_type(field.annotation), "default": default, "help": strings.get(name, "")}
    return {"help": (cls.__doc__ or "").strip().split("\n")[0], "fields": fields}


def _format_type(annotation: object) -> str:
    """A type as the author of a job file sees it: values and alternatives, without validation metadata."""
    origin = get_origin(annotation)
    parts = get_args(annotation)
    if origin is Annotated:
        return _format_type(parts[0])
    if origin is Literal:
        return " | ".join(map(repr, parts))
    if origin in (Union, UnionType):
        return " | ".join(map(_format_type, parts))
    if annotation is NoneType:
        return "None"
    if origin is not None and isinstance(origin, type):
        return f"{origin.__name__}[{', '.join('...' if part is ... else _format_type(part) for part in parts)}]"
    return annotation.__name__ if isinstance(annotation, type) else str(annotation).replace("typing.", "")


def _format_components(components: dict[str, dict[str, Any]]) -> str:
    blocks = []
    for name, component in components.items():
        rows = [
            (f"  {key}", field["type"], field["default"], field["help"].replace("\n", " "))
            for key, field in component["fields"].items()
        ]
        fields = "\n" + format_table(("  field", "type", "default", ""), rows) if rows else ""
        blocks.append(f"{name}: {component['help']}{fields}")
    return "\n\n".join(blocks)
