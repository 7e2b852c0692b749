"""Imports tools and environments, describes them to the model, and turns their results into text."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from typing import Any

from lmray.config.plugin_source import add_working_directory
from lmray.errors import ConfigError
from lmray.models import transformers_internals

Function = Callable[..., Any]


def import_callable(reference: str, where: str) -> Function:
    """The function or class `MODULE:NAME`, also from the working directory. Raises ConfigError."""
    module, _, name = reference.partition(":")
    if module == "__main__":  # it would import here, but not in the process that runs the job
        found = f"`{reference}` is defined in the running script or notebook, which the job's workers cannot import"
        hint = f"move `{name}` into a file in the working directory, such as `my_code.py`, and write `my_code:{name}`"
        raise ConfigError(where, found, hint=f"{hint}; in a notebook, begin its cell with `%%writefile my_code.py`")

    add_working_directory()
    try:
        value = getattr(import_module(module), name)
    except Exception as error:  # importing runs user code
        hint = "start from the folder of its module, or add that to `PYTHONPATH`, also on the workers"
        raise ConfigError(where, f"`{reference}`: {type(error).__name__}: {error}", hint=hint) from None
    if not callable(value):
        raise ConfigError(where, f"`{reference}` is not a function: its type is {type(value).__name__}")
    return value


def find_close(environment: object) -> Function | None:
    """The environment's `close`. One that needs arguments is a tool, as it is in TRL."""
    close = getattr(environment, "close", None)
    if not callable(close):
        return None
    try:
        inspect.signature(close).bind()
    except TypeError:
        return None
    return close


def list_public_methods(environment: object) -> dict[str, Function]:
    """The methods that may be tools, in alphabetical order. No property is evaluated."""
    reserved = ("reset", "get_reward", "close") if find_close(environment) else ("reset", "get_reward")
    methods = {}
    for name in dir(environment):
        if name.startswith("_") or name in reserved:
            continue
        declared = inspect.getattr_static(environment, name, None)
        if not callable(declared) and not isinstance(declared, classmethod):
            continue
        member = getattr(environment, name)
        if inspect.ismethod(member) or inspect.isfunction(getattr(type(environment), name, None)):
            methods[name] = member
    return methods


def _can_describe(function: Function) -> bool:
    try:
        describe_tools({"tool": function})
    except ConfigError:
        return False
    return True


def list_tools(functions: Sequence[Function], environment: object) -> dict[str, Function]:
    """`functions`, then the environment's public methods in alphabetical order, by name. Raises ConfigError."""
    named = [(getattr(function, "__name__", repr(function)), function) for function in functions]
    for name, method in list_public_methods(environment).items():
        # TRL's releases agree on plain methods only: some offer static methods, and others offer cached methods, class
        # methods and those that `__init__` binds. So such a method is a tool if it is documented like one.
        is_plain = inspect.isfunction(inspect.getattr_static(type(environment), name, None))
        if is_plain or _can_describe(method):
            named.append((name, method))

    tools: dict[str, Function] = {}
    for name, function in named:
        if name in tools:
            raise ConfigError("tools", f"two tools are named `{name}`", hint="rename one")
        tools[name] = function
    return tools


def describe_tools(tools: Mapping[str, Function]) -> list[dict[str, Any]]:
    """The `tools` of a chat request. Raises ConfigError for a function without type hints or docstring."""
    schemas = []
    for name, function in tools.items():
        try:
            schema = transformers_internals.get_json_schema(function)["function"]
        except Exception as error:  # it has several types of errors, and evaluates the user's type hints
            hint = "give each argument a type hint and a line under `Args:` in the docstring; a method whose name "
            hint += "starts with `_` is no tool"
            raise ConfigError(f"tool `{name}`", f"cannot be described to the model: {error}", hint=hint) from None
        described = {"name": name, "description": schema["description"], "parameters": schema["parameters"]}
        schemas.append({"type": "function", "function": described})
    return schemas


def to_text(result: object) -> str:
    """A tool's result or an observation as text. Raises ValueError for content parts other than text."""
    parts = result if isinstance(result, list) else []
    types = [part.get("type") if isinstance(part, dict) else None for part in parts]
    if "image" in types:
        raise ValueError("returned an image, and only text can go back to the model")

    is_text_parts = bool(parts) and all(kind == "text" for kind in types) and all("text" in part for part in parts)
    text = "".join(str(part["text"]) for part in parts) if is_text_parts else str(result)
    return text.encode("utf-8", "replace").decode()  # lone surrogates break tokenizers


def truncate_result(text: str, max_length: int) -> str:
    if len(text) <= max_length:
        return text
    return f"{text[:max_length]}\n[truncated: {len(text) - max_length} more characters]"
