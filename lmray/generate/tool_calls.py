"""Reads the tool calls in a teacher's completions, with the parsers of the endpoint."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from lmray.components.recipes.base import TeacherSample
from lmray.data.chat.tool_calls import read_calls
from lmray.errors import ArtifactError, DataError
from lmray.inference.protocol.messages import Function
from lmray.inference.protocol.tool_formats import get_tool_format
from lmray.inference.protocol.tools import ToolCallParser

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

INVALID_CALL = "invalid tool call"
Tools = Sequence[dict[str, Any]]


def check_tool_format(tokenizer: PreTrainedTokenizerBase, where: str, *, row: str) -> None:
    """Raises ArtifactError if the calls of the model at `where` cannot be read. `row` is a prompt with tools."""
    if get_tool_format(tokenizer) is None:
        found = f"its chat template uses a tool call format that lmray cannot parse, and {row} has tools"
        raise ArtifactError(where, found, hint="use another teacher, or remove the rows with tools")


def make_call_parser(tokenizer: PreTrainedTokenizerBase, tools: Tools) -> ToolCallParser:
    """A parser for one completion. The tokenizer has passed `check_tool_format`."""
    tool_format = get_tool_format(tokenizer)
    assert tool_format is not None
    # Not validated: rows may describe parameters in ways that the endpoint refuses.
    functions = [Function.model_construct(name=name, parameters=schema) for name, schema in _get_schemas(tools).items()]
    return tool_format.make_parser(functions)


def split_calls(sample: TeacherSample, tokenizer: PreTrainedTokenizerBase, tools: Tools) -> TeacherSample:
    """`sample` with its calls taken out of its text, or with a failure if one is malformed or does not fit `tools`."""
    parser = make_call_parser(tokenizer, tools)
    text, parsed = parser.push(sample.text)
    rest, last = parser.finish()
    text = (text + rest).strip()
    failed = TeacherSample(sample.text, INVALID_CALL, sample.logprob)

    schemas = _get_schemas(tools)
    if any(marker in text for marker in parser.markers) or any(_spells_call(text, name) for name in schemas):
        return failed
    if not parsed and not last:
        return sample

    # Without the parser's random ids, so that the same completions always give the same rows.
    calls = read_valid_calls([call["function"] for call in (*parsed, *last)], tools)
    return TeacherSample(text, None, sample.logprob, calls) if calls else failed


def read_valid_calls(functions: Sequence[Mapping[str, object]], tools: Tools) -> tuple[dict[str, Any], ...]:
    """The calls of `functions`; none if one is malformed or does not fit `tools`."""
    try:
        calls = read_calls(list(functions), "")
    except DataError:
        return ()
    schemas = _get_schemas(tools)
    return tuple(calls) if all(_fits(call["function"], schemas) for call in calls) else ()


def _get_schemas(tools: Tools) -> dict[str, dict[str, Any]]:
    """The schema of each function's parameters, by its name."""
    schemas = {tool["function"]["name"]: tool["function"].get("parameters") for tool in tools}
    return {name: schema if isinstance(schema, dict) else {} for name, schema in schemas.items()}


def _spells_call(text: str, name: str) -> bool:
    """Whether `text` has a call that the parser passed over: a broken one, or one whose markers a server removed."""
    as_json = rf'"name"\s*:\s*{re.escape(json.dumps(name, ensure_ascii=False))}'
    with_arguments = rf"(?:^|call:){re.escape(name)}\s*\{{"
    return re.search(f"{as_json}|{with_arguments}", text) is not None


def _fits(function: dict[str, Any], schemas: dict[str, dict[str, Any]]) -> bool:
    """Whether the function is offered, and gets its required arguments."""
    if function["name"] not in schemas:
        return False
    required = schemas[function["name"]].get("required")
    return not isinstance(required, list) or all(str(name) in function["arguments"] for name in required)
