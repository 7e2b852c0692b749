"""Spells the hints of a generated job as its caller takes them: as arguments of `lmray new train` or `lmray.new_job`.

The readers know no caller, so their hints name the fields of a job file, which does not exist yet.
"""

from __future__ import annotations

import json
import os
import re
import shlex
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from lmray.errors import ConfigError, LmrayError

_SECTIONS = "data|model|method|adapter|train|evaluate|resources|output|sharding"
_OVERRIDE = re.compile(rf"({_SECTIONS})(\.[\w-]+)+=")
_COMPONENT = re.compile(r"(method|adapter)=(\{.*\}|[^/*?]+)")
_WHOLE_FIELD = re.compile(r"(name|model|sharding|output|report_to|callbacks|preemptible|priority)=([^*?]+)")
_SOURCE_FIELD = re.compile(r"`(mapping|sheet|header_row|encoding|quoting): ([^`\n]+)`")
_JOB_FIELD = re.compile(rf"`((?:{_SECTIONS})(?:\.\w+)+): ([^`\n]+)`")
_SECOND_MAPPING = re.compile(r"; for `lmray new train --embed`, `--mapping [^`\n]+`")
_OPTION = re.compile(r"`--(mapping|sheet|header-row|encoding|quoting|eval|name|model|embed|generate)(?: ([^`\n]+))?`")
_OVERRIDE_WORD = re.compile(rf"`('?{_OVERRIDE.pattern}[^`\n]*)`")


def is_override(argument: str) -> bool:
    """Whether an argument is like `data.bad_rows=skip`. A folder like `label=false` has no dot in its key. The
    method and the adapter decide the generated settings, so `method=dpo` is an override too, unless it is a path."""
    if _COMPONENT.fullmatch(argument):
        return not os.path.exists(argument)  # unlike `Path.exists`, it takes a name that is too long for a file
    return _OVERRIDE.match(argument) is not None


def check_data_argument(argument: str) -> None:
    """Raises ConfigError for a word like `name=faq`, which `lmray run` takes as an override, unless it is a path."""
    match = _WHOLE_FIELD.fullmatch(argument)
    if match is None or Path(argument).exists():
        return
    if match[1] in ("name", "model"):
        hint = f"write `--{match[1]} {shlex.quote(match[2])}`"
    else:
        hint = f"leave it out, and then change `{match[1]}` in the job file"
    raise ConfigError(f"`{argument}`", "is no file, and no override of the form `SECTION.FIELD=VALUE`", hint=hint)


def to_command_line(message: str) -> str:
    """`message` with arguments of `lmray new train` in place of a job's fields."""
    message = _SECOND_MAPPING.sub("", message).replace("set its encoding next to `source`", "name its encoding")
    message = _SOURCE_FIELD.sub(lambda match: f"`--{match[1].replace('_', '-')} {shlex.quote(match[2])}`", message)
    return _JOB_FIELD.sub(lambda match: f"`{shlex.quote(f'{match[1]}={match[2]}')}`", message)


def to_python(message: str) -> str:
    """`message` with arguments of `lmray.new_job` in place of a job's fields and of a command's arguments."""
    message = _OPTION.sub(_format_argument, to_command_line(message))
    return _OVERRIDE_WORD.sub(_format_overrides, message)


def _format_argument(option: re.Match[str]) -> str:
    from lmray.config.reader import parse_value  # every command imports this module, and pydantic is slow to import

    name = option[1].replace("-", "_")
    if name in ("embed", "generate"):
        return f"`{name}=True`"
    if option[2] is None:
        return f"`{name}`"
    try:
        text = " ".join(shlex.split(option[2]))
        value = parse_value(text, name) if name == "mapping" else text
    except (ValueError, ConfigError):  # it is the user's text, and only looks like an option
        return option[0]
    return f"`{name}={text if name == 'header_row' else repr(value)}`"


def _format_overrides(override: re.Match[str]) -> str:
    try:
        return f"`overrides={json.dumps(shlex.split(override[1]), ensure_ascii=False)}`"
    except ValueError:
        return override[0]


@contextmanager
def reword_errors(reword: Callable[[str], str]) -> Iterator[None]:
    """Applies `reword` to every text of an error of lmray that leaves the block."""
    try:
        yield
    except LmrayError as error:
        error.where = reword(error.where)
        error.found = reword(error.found)
        error.allowed = error.allowed and reword(error.allowed)
        error.hint = error.hint and reword(error.hint)
        error.args = (error.where, error.found)
        if problems := getattr(error, "problems", ()):
            vars(error)["problems"] = tuple(
                replace(one, where=reword(one.where), found=reword(one.found), hint=one.hint and reword(one.hint))
                for one in problems
            )
        raise
