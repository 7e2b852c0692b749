"""Reads another tool's settings from a YAML or JSON file, or from the training command of a shell script."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from lmray.cli.convert.shell import UNRESOLVED, Command, Word, read_commands
from lmray.config.other_tools import COMMANDS, TOOLS, detect_config_tool, detect_script_tool
from lmray.config.reader import MAX_BYTES, parse_document, parse_value, read_config_text
from lmray.errors import ConfigError, Problem

LAUNCHER_VARIABLES = ("CUDA_VISIBLE_DEVICES", "NPROC_PER_NODE", "NNODES", "MAX_NNODES")
_MAY_BE_UNRESOLVED = re.compile(
    r"(output|logging|cache)_dir|run_name|\w*hub_token|token|hub_model_id|launcher\.(?!conf).*"
)
"""Keys whose value is not needed."""


@dataclass
class ToolConfig:
    """The settings of one training run in another tool."""

    tool: str
    path: Path | None
    """The file that was read; None for a command line or stdin."""
    values: dict[str, Any] = field(default_factory=dict)
    """The settings by key. Those of the launcher (accelerate, torchrun, deepspeed) start with `launcher.`."""
    lines: dict[str, str] = field(default_factory=dict)
    """`file:line` by dotted key."""
    command: str | None = None
    """The TRL command or LMFlow script that runs it."""

    @property
    def source(self) -> str:
        return "command line" if self.path is None else str(self.path)

    def find_path(self, text: str) -> str | None:
        """The existing path `text`, from the working directory. The tools are started in their own repository, so the
        folders above the config are searched as well."""
        for folder in (Path(), *(self.path.resolve().parents if self.path else ())):
            if os.path.exists(path := folder / os.path.expanduser(text)):
                return text if path == Path(text).expanduser() else os.path.relpath(path)
        return None

    def add_yaml(self, text: str, source: str, *, prefix: str = "") -> None:
        """Adds the keys of the YAML `text` that are not set yet. Raises ConfigError if it is malformed."""
        document = parse_document(text, source, allow_duplicates=True)
        self.values |= {prefix + key: value for key, value in document.tree.items() if prefix + key not in self.values}
        self.lines = {prefix + ".".join(map(str, path)): line for path, line in document.lines.items()} | self.lines


def read_tool_config(argument: str) -> ToolConfig:
    """Reads a file, `-` for stdin, or a command line. Raises ConfigError if it is of no known tool."""
    if argument == "-" or (not os.path.exists(argument) and detect_script_tool(argument)):
        path = None
        text = sys.stdin.read(MAX_BYTES) if argument == "-" else argument
    else:
        path = Path(argument)
        text = read_config_text(Path(argument))
    text = text.removeprefix("\ufeff")
    if tool := detect_config_tool(text):
        config = ToolConfig(tool, path)
        config.add_yaml(text, config.source)
        named = set(re.findall(COMMANDS["TRL"], text)) or _find_commands_in_name(path)
        config.command = named.pop() if tool == "TRL" and len(named) == 1 else None
        return config
    if tool := detect_script_tool(text):
        return _read_script(ToolConfig(tool, path), text)
    allowed = f"a YAML config or a training command of {', '.join(TOOLS)}"
    hint = "generate a job from your data instead: `lmray new train DATA`"
    if re.search(r"^(kind|extends):", text, re.MULTILINE):
        raise ConfigError(argument, "is already an lmray job", hint=f"run it: `lmray run {argument}`")
    raise ConfigError(argument, "is not a config or script of a known tool", allowed=allowed, hint=hint)


def _find_commands_in_name(path: Path | None) -> set[str]:
    words = re.split(r"[\W_]+", path.stem.lower()) if path else ()
    return {word for word in words if re.fullmatch(COMMANDS["TRL"], f"trl {word}")}


def _read_script(config: ToolConfig, text: str) -> ToolConfig:
    starts = [start for command in read_commands(text, config.source) for start in _find_start(command, config.tool)]
    if len(starts) != 1:
        lines = "".join(f", in line {command.words[0].line}" for command, *_ in starts)
        found = f"has {len(starts)} training commands of {config.tool}{lines}"
        raise ConfigError(config.source, found, allowed="one", hint="copy one, with its variables, into a new file")
    command, first, last, config.command = starts[0]
    end = next((index for index, word in enumerate(command.words) if index >= last and word.text == "--"), None)
    launcher = [*command.words[:first], *(command.words[end:] if end else ())]  # axolotl passes on what follows `--`
    options = {f"launcher.{key}": words for key, words in _group_options(launcher).items() if key}
    for name in command.variables.keys() & set(LAUNCHER_VARIABLES):
        options[f"launcher.{name}"] = [Word(command.variables[name], command.words[0].line)] * 2
    options |= _group_options(command.words[last:end])
    positional = options.pop("")[1:] + options.pop("config", [])[1:]
    _check_resolved(options | {"": positional}, config.source)
    files = [word for word in positional if "=" not in word.text]
    for word in (word for word in positional if "=" in word.text):
        options[word.text.partition("=")[0]] = [word, Word(word.text.partition("=")[2], word.line)]
    for name, (option, *words) in options.items():
        is_negated = name.startswith("no_") and name != "no_cuda" and not words
        key = name.removeprefix("no_") if is_negated else name
        values = [_parse(word.text) for word in words] or [not is_negated]
        is_known = not any(UNRESOLVED.search(word.text) for word in words)
        value = values[0] if len(values) == 1 else values
        config.values[key] = value if is_known else None
        config.lines[key] = f"{config.source}:{option.line}"
    for word in files:
        path = config.find_path(word.text) or word.text
        config.add_yaml(read_config_text(Path(path)), path)
    return config


def _find_start(command: Command, tool: str) -> Iterator[tuple[Command, int, int, str | None]]:
    """`command`, the range of the words that start `tool`, and the TRL command or LMFlow script; at most once."""
    names = [word.text for word in command.words]
    if names[:1] in (["echo"], ["printf"], ["cp"], ["cat"]):
        return
    for first in range(len(names)):
        for last in (first + 1, first + 2):
            if match := re.fullmatch(rf"(?:[^ ]*/)?(?:{COMMANDS[tool]})", " ".join(names[first:last])):
                yield command, first, last, match.groupdict().get("method")
                return


def _group_options(words: Sequence[Word]) -> dict[str, list[Word]]:
    """Each `--key` with the words that follow it; under the empty key, a placeholder and those before the first."""
    key = ""
    options = {"": [Word("", 0)]}
    for word in words:
        if word.text.startswith("--"):
            name, equals, value = word.text[2:].partition("=")
            key = name.replace("-", "_")
            options[key] = [word, Word(value, word.line)] if equals else [word]
        elif word.text != "-m":
            options[key].append(word)
    return options


def _check_resolved(options: dict[str, list[Word]], source: str) -> None:
    problems = dict[str, Problem]()
    for key, words in options.items():
        is_optional = _MAY_BE_UNRESOLVED.fullmatch(key) and (len(words) == 2 or key.startswith("launcher."))
        if is_optional:
            continue
        for word in words:
            for reference in UNRESOLVED.findall(word.text):
                found = f"`{reference}` cannot be resolved without running the script"
                hint = "replace it by its value"
                if re.fullmatch(r"\$[A-Za-z_]\w*", reference):
                    hint = f"assign it just above the command: `{reference[1:]}=VALUE`; the environment is not read"
                problems.setdefault(reference, Problem(f"{source}:{word.line}", found, None, hint))
    if problems:
        raise ConfigError.of(list(problems.values()))


def _parse(text: str) -> Any:
    """A number, a boolean or a JSON object; any other text as it is."""
    if re.fullmatch(r"[-+\w.]+|\{.*\}", text, re.DOTALL):
        with suppress(ConfigError):
            return None if text == "None" else parse_value(text, "")
    return text
