"""`lmray check`, `show` and `schema`: what a job is, before anything runs."""

from __future__ import annotations

import json
import sys
from types import NoneType, UnionType
from typing import TYPE_CHECKING, Annotated, Any, Literal, Union, get_args, get_origin

import typer

from lmray.cli.output import AsJson, Overrides, clean_stdout, emit, table, yaml_text
from lmray.cli.run import Config

if TYPE_CHECKING:
    from lmray.train.planning.data_facts import Piece


def check(
    config: Config,
    overrides: Overrides = None,
    examples: Annotated[
        int, typer.Option("--examples", min=0, help="How many training examples to show, with what is learned of them.")
    ] = 2,
    cluster: Annotated[
        bool, typer.Option("--cluster", help="Plan for the nodes of a cluster even if RAY_ADDRESS names none.")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Check a job and print its plan. Starts no training and writes no run."""
    from lmray.cli.preflight import CHECKS, wants_cluster
    from lmray.job import load

    with clean_stdout(as_json):
        job = load(config, *(overrides or ()))
        found = CHECKS[job.kind](job, cluster=wants_cluster(cluster), examples=examples)
    emit(found.value, "\n".join(found.lines), as_json=as_json)
    if not as_json:
        _print_examples(found.examples)


def _print_examples(examples: list[list[Piece]]) -> None:
    """What the loss is taken on stands out: in colour on a terminal, elsewhere between « and »."""
    from rich.console import Console
    from rich.text import Text

    console = Console(file=sys.stdout, soft_wrap=True, highlight=False, markup=False, emoji=False)
    coloured = console.color_system is not None and not console.no_color
    for number, pieces in enumerate(examples, start=1):
        how = "in green" if coloured else "between « and »"
        console.print(Text(f"\nexample {number}, the loss is taken on what stands {how}:"))
        text = Text()
        for piece in pieces:
            marked = piece.text if coloured or not piece.supervised else f"«{piece.text}»"
            text.append(marked, style="bold green" if piece.supervised and coloured else "")
        console.print(text)


def show(
    what: Annotated[
        str, typer.Argument(metavar="CONFIG|FAMILY|models", help="A job file, `models`, or a family like `adapters`.")
    ],
    overrides: Overrides = None,
    as_json: AsJson = False,
) -> None:
    """Show a job with all defaults, or what there is to choose.

    `lmray show models` lists models, and the name of a family its members with their settings: methods, adapters,
    sharding, aggregators, optim, schedules, tasks, trackers, engines, speculation, mappings, filters, templates."""
    if what == "models":
        _show_models(as_json)
        return
    from lmray.components import FAMILIES
    from lmray.config import dump
    from lmray.job import load

    if what in FAMILIES:
        members = {name: _member(FAMILIES[what].load(name)) for name in FAMILIES[what].names()}
        emit({"family": what, "members": members}, _family_text(members), as_json=as_json)
        return
    job = load(what, *(overrides or ()))
    tree = dump(job)
    emit(tree, _graph(job) + yaml_text(tree), as_json=as_json)


def _graph(job: Any) -> str:
    """How a pipeline's steps hang together, as comments above its YAML; nothing for other jobs."""
    if job.kind != "pipeline":
        return ""
    from lmray.pipeline.graph import graph_lines

    head = f"steps by their order; those of one number run side by side, {job.max_concurrent_steps} at most"
    return "".join(f"# {line}\n" for line in (head, *graph_lines(job)))


def _show_models(as_json: bool) -> None:
    """The default model. The JSON also has the short names of earlier releases, by which stored runs name theirs."""
    from lmray.cli.new import DEFAULT_MODEL
    from lmray.models.builtin import CATALOGUE

    fields = ("licence", "sha256", "origin", "source")
    models = {name: {field: getattr(one, field) for field in fields} for name, one in CATALOGUE.items()}
    text = f"{DEFAULT_MODEL} (Apache-2.0) is the default. `model.source` takes any causal language model of the Hub."
    emit({"default": DEFAULT_MODEL, "models": models}, text, as_json=as_json)


def schema(
    kind: Annotated[
        str, typer.Argument(metavar="KIND", help="train, evaluate, sweep, federate, serve, generate, pipeline")
    ],
) -> None:
    """Print the JSON schema of a kind of job, for editors."""
    from lmray.errors import ConfigError, did_you_mean
    from lmray.job import KINDS

    if kind not in KINDS:
        raise ConfigError(f"kind `{kind}`", "unknown", allowed=", ".join(KINDS), hint=did_you_mean(kind, KINDS))
    body = KINDS[kind].model_json_schema()
    parts = body.get("$defs", {})
    for part in (body, parts.get("TrainJob")):
        if part is not None:
            _allow_parent(part)
    if "Step" in parts:
        _allow_file(parts["Step"]["properties"])
    print(json.dumps(body, indent=2, ensure_ascii=False))


def _allow_parent(body: dict[str, Any]) -> None:
    """A file may name a parent with `extends:`, which may give the fields that are required."""
    body["properties"]["extends"] = {"type": "string", "description": "A job file this one is laid over."}
    body["anyOf"] = [{"required": ["extends"]}, {"required": body.pop("required", [])}]


def _allow_file(step: dict[str, Any]) -> None:
    """A step may name the file of its job, and change what stands there."""
    for option in step["job"]["anyOf"]:
        if "properties" in option:
            _allow_parent(option)
    step["job"]["anyOf"].append({"type": "string", "description": "A job file, by its path from this one."})
    text = "Dotted keys of the job, each with another value, like `train.max_steps: 20`."
    step["changes"] = {"type": "object", "description": text}


def _member(cls: Any) -> dict[str, Any]:
    from lmray.config.field_docs import field_strings

    fields, strings = {}, field_strings(cls)
    for name, field in cls.model_fields.items():
        default = None if field.is_required() else field.get_default(call_default_factory=True)
        fields[name] = {"type": _type_name(field.annotation), "default": default, "help": strings.get(name, "")}
    return {"help": (cls.__doc__ or "").strip().split("\n")[0], "fields": fields}


def _type_name(annotation: Any) -> str:
    """As a reader of a job file sees it: values and alternatives, without what a value is checked by."""
    origin, parts = get_origin(annotation), get_args(annotation)
    if origin is Annotated:
        return _type_name(parts[0])
    if origin is Literal:
        return " | ".join(map(repr, parts))
    if origin in (Union, UnionType):
        return " | ".join(map(_type_name, parts))
    if annotation is NoneType:
        return "None"
    if origin is not None and isinstance(origin, type):
        return f"{origin.__name__}[{', '.join('...' if part is ... else _type_name(part) for part in parts)}]"
    return annotation.__name__ if isinstance(annotation, type) else str(annotation).replace("typing.", "")


def _family_text(members: dict[str, dict[str, Any]]) -> str:
    blocks = []
    for name, member in members.items():
        rows = [
            (f"  {key}", field["type"], field["default"], field["help"].replace("\n", " "))
            for key, field in member["fields"].items()
        ]
        blocks.append(
            f"{name}: {member['help']}" + ("\n" + table(("  field", "type", "default", ""), rows) if rows else "")
        )
    return "\n\n".join(blocks)
