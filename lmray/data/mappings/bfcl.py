"""The Berkeley Function Calling Leaderboard (BFCL) dataset, read from the `bfcl-eval` wheel (Apache-2.0).

The prompt holds the functions and the user's request; the completion is a single call as JSON. Accepted values keep the
leaderboard's format: a list of correct values per parameter, with an empty string if the parameter is optional.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Literal

from lmray.data.base import DataRow, Example, Mapping
from lmray.errors import DataError

SYSTEM = 'Answer with one function call as JSON: {"name": ..., "arguments": {...}}. Functions:\n'


class Bfcl(Mapping):
    """The single-call categories of the Berkeley Function Calling Leaderboard."""

    categories: tuple[Literal["simple_python", "multiple", "live_simple", "live_multiple"], ...] = (
        "simple_python",
        "multiple",
        "live_simple",
    )
    """The categories whose questions are read from the package `bfcl-eval`."""

    pairs: bool = False
    """Builds preference pairs: the rejected completion is the call without its last argument."""

    def list_archive_members(self) -> tuple[str, ...]:
        return tuple(f"bfcl_eval/data/BFCL_v4_{category}.json" for category in self.categories)

    def read_rows(self, files: tuple[Path, ...], read: Callable[[Path], Iterator[DataRow]]) -> Iterator[DataRow]:
        for file in files:
            answer_rows = read(_get_answers_path(file))
            answers = {str(row.value.get("id")): row.value.get("ground_truth") for row in answer_rows}
            for row in read(file):
                yield DataRow(row.where, {**row.value, "ground_truth": answers.get(str(row.value.get("id")))})

    def list_input_files(self, files: tuple[Path, ...]) -> tuple[Path, ...]:
        return (*files, *map(_get_answers_path, files))

    def to_example(self, row: DataRow) -> Example:
        try:
            (call,) = row.value["ground_truth"]
            turns = row.value["question"][0]
            functions = row.value["function"]
            ((name, accepted),) = call.items()
            request = "\n".join(turn["content"] for turn in turns)
            arguments = _pick_arguments(accepted)
            signatures = "\n".join(map(_format_signature, functions))
            identity = row.value["id"]
        except (KeyError, ValueError, TypeError, IndexError, AttributeError):
            hint = "the mapping `bfcl` reads files of the wheel bfcl-eval"
            raise DataError(row.where, "is not a single-call question with a ground truth", hint=hint) from None
        messages = (
            {"role": "system", "content": SYSTEM + signatures},
            {"role": "user", "content": request},
            _make_call_turn(name, arguments),
        )
        columns = {**row.value, "function": name, "question": request, "id": identity}
        rejected = (*messages[:-1], _make_call_turn(name, dict(list(arguments.items())[:-1]))) if self.pairs else None
        return Example(messages, row.where, columns, {"name": name, "arguments": accepted}, rejected=rejected)


def _make_call_turn(name: str, arguments: dict[str, Any]) -> dict[str, Any]:
    return {"role": "assistant", "content": json.dumps({"name": name, "arguments": arguments}, ensure_ascii=False)}


def _get_answers_path(file: Path) -> Path:
    return file.parent / "possible_answer" / file.name


def _pick_arguments(accepted: dict[str, list[Any]]) -> dict[str, Any]:
    """Arguments from each parameter's first accepted value; a parameter is omitted if that value is empty."""
    return {key: _pick_value(values[0]) for key, values in accepted.items() if values and values[0] != ""}


def _pick_value(value: object) -> object:
    if isinstance(value, dict):
        return _pick_arguments(value)
    return [_pick_value(item) for item in value] if isinstance(value, list) else value


def _format_signature(function: dict[str, Any]) -> str:
    """A one-line function signature without the JSON Schema boilerplate, which a small model does not need."""
    parameters = function["parameters"]
    required = parameters.get("required", [])
    listed = {
        name + ("" if name in required else "?"): _format_type(schema) + ": " + schema.get("description", "")
        for name, schema in parameters.get("properties", {}).items()
    }
    signature = {"name": function["name"], "description": function.get("description", ""), "parameters": listed}
    return json.dumps(signature, ensure_ascii=False)


def _format_type(schema: dict[str, Any]) -> str:
    if "enum" in schema:
        return "one of " + json.dumps(schema["enum"], ensure_ascii=False)
    if schema.get("type") == "array":
        return f"array of {schema.get('items', {}).get('type', 'any')}"
    return str(schema.get("type", "any"))
