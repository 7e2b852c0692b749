"""`docs/cli.md`: every command with its arguments and options, from the help texts."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from enum import Enum
from typing import Any, Literal, get_args, get_origin

import pytest
import typer

from lmray.cli.app import app
from tests.architecture.markup import join_blocks, render_table, to_line

INTRO = """# Command line

Every command with its arguments and options, as `--help` prints them. `python -m tests.architecture.generated` writes
this page from the code. [Scripting](commands.md) has the exit codes and environment variables.
"""

needs_argument_help = pytest.mark.skipif(
    tuple(map(int, typer.__version__.split(".")[:2])) < (0, 26),
    reason="under click 8.5, an older Typer loses the help of arguments; Flower allows no newer one",
)


def walk_commands(command: Any = None, path: str = "lmray") -> Iterator[tuple[str, Any]]:
    """Every command that the help lists, with the words that call it. A group comes before its commands."""
    command = command or typer.main.get_command(app)
    yield path, command
    for name, inner in sorted(getattr(command, "commands", {}).items()):
        if not inner.hidden:
            yield from walk_commands(inner, f"{path} {name}")


def list_parameters(command: Any) -> list[Any]:
    return [parameter for parameter in command.params if not parameter.hidden]


def _list_choices(annotation: Any) -> list[str]:
    """Read from the annotation, since Typer's types of parameters differ between its versions."""
    if get_origin(annotation) is Literal:
        return [str(value) for value in get_args(annotation)]
    if isinstance(annotation, type) and issubclass(annotation, Enum):
        return [str(member.value) for member in annotation]
    return [choice for inner in get_args(annotation) for choice in _list_choices(inner)]


def _name_value(parameter: Any) -> str:
    if parameter.param_type_name == "option":
        return parameter.metavar or parameter.opts[0].lstrip("-").replace("-", "_").upper()
    name = parameter.metavar or parameter.name.upper()
    return re.sub(r"^\[?(\w+) ?\.\.\.\]?$", r"\1", name)  # `[DATA...]`: the usage line adds brackets and dots itself


def _format_argument(argument: Any) -> str:
    name = _name_value(argument) + (" ..." if argument.nargs == -1 else "")
    return name if argument.required else f"[{name}]"


def _describe_parameter(parameter: Any, annotation: Any) -> tuple[str, str, str]:
    meaning = parameter.help or ""
    if choices := _list_choices(annotation):
        meaning += f" One of {', '.join(f'`{choice}`' for choice in choices)}."
    if parameter.param_type_name == "argument":
        names = f"`{_name_value(parameter)}`"
    else:
        value = "" if parameter.is_flag else f" {_name_value(parameter)}"
        names = ", ".join(f"`{name}{value}`" for name in (*parameter.opts, *parameter.secondary_opts))
    default = parameter.default.value if isinstance(parameter.default, Enum) else parameter.default
    if parameter.required:
        shown = "required"
    elif getattr(parameter, "secondary_opts", None) and default is not None:
        shown = f"`{(parameter.opts if default else parameter.secondary_opts)[0]}`"
    else:
        shown = "" if default is None or default is False or default == "" else f"`{default}`"
    return names, shown, meaning


def _render_command(path: str, command: Any) -> str:
    parameters = list_parameters(command)
    arguments = [one for one in parameters if one.param_type_name == "argument"]
    options = [one for one in parameters if one.param_type_name == "option"]
    usage = [path, *map(_format_argument, arguments), *(["[OPTIONS]"] if options else [])]
    if hasattr(command, "commands"):
        usage.append("[COMMAND]" if command.invoke_without_command else "COMMAND")
    signature = inspect.signature(command.callback, eval_str=True).parameters if parameters else {}
    rows = [_describe_parameter(one, signature[one.name].annotation) for one in (*arguments, *options)]
    inner = [(name, one) for name, one in sorted(getattr(command, "commands", {}).items()) if not one.hidden]
    links = [(f"[`{name}`](#{path.replace(' ', '-')}-{name})", _summarize(one)) for name, one in inner]
    return join_blocks(
        f"{'#' * max(2, len(path.split()))} {path}",
        *map(to_line, (command.help or "").split("\n\n")),
        f"```text\n{' '.join(usage)}\n```",
        render_table(("argument or option", "default", "meaning"), rows),
        render_table(("command", "what it does"), links),
    )


def _summarize(command: Any) -> str:
    """The first sentence of its help."""
    return " ".join((command.help or "").split()).partition(". ")[0].removesuffix(".") + "."


def render_cli() -> str:
    return join_blocks(INTRO, *(_render_command(path, command) for path, command in walk_commands()))
