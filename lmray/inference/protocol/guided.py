"""Structured output: converts OpenAI's `response_format` into a grammar for guided decoding."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Annotated, Any, Literal

from pydantic import ConfigDict, Field

from lmray.inference.engines._native.grammar import find_grammar_error, json_grammar
from lmray.inference.protocol.failures import RequestError
from lmray.inference.protocol.messages import NestedRequestModel

MAX_GRAMMAR = 120_000
"""The maximum length of a grammar, in characters. A grammar of this length compiles in a third of a second."""
MAX_MERGED_PATTERNS = 8
"""Maximum patterns in a schema that merges subschemas. Each pattern on the same string doubles the compile time."""
_ANNOTATION_KEYWORDS = frozenset(("$defs", "definitions", "title", "description", "default", "examples"))
"""Keywords that may accompany a `$ref` without causing a merge."""


class JsonSchema(NestedRequestModel):
    name: Annotated[str, Field(min_length=1)]
    description: str = ""
    schema_: Annotated[dict[str, Any], Field(alias="schema", default_factory=dict)]
    strict: bool | None = None
    """Ignored: the schema is always enforced."""


class ResponseFormat(NestedRequestModel):
    """The required format of a completion."""

    model_config = ConfigDict(frozen=True)  # or pydantic would copy the default for every request

    type: Literal["text", "json_object", "json_schema"] = "text"
    json_schema: JsonSchema | None = None
    schema_: Annotated[dict[str, Any] | None, Field(alias="schema")] = None
    """A schema without a name, as other servers accept it."""


def get_schema(response_format: ResponseFormat) -> dict[str, Any] | None:
    """The JSON schema of a completion; None for free text."""
    if response_format.type == "text":
        return None
    named = response_format.json_schema
    return named.schema_ if named is not None else response_format.schema_ or {"type": "object"}


def make_grammar(response_format: ResponseFormat) -> str | None:
    """The `llguidance` grammar; None for free text."""
    schema = get_schema(response_format)
    return None if schema is None else json_grammar(schema)


def check_format(response_format: ResponseFormat) -> None:
    """Raise RequestError for a schema that is missing, does not match `type`, or could take minutes to compile."""
    kind = response_format.type
    named = response_format.json_schema
    schema = response_format.schema_ if named is None else named.schema_
    if (kind == "json_schema" and schema is None) or (kind != "json_schema" and named):
        raise RequestError("response_format", "the field `json_schema` and the type `json_schema` require each other")
    if schema is not None and kind == "text":
        raise RequestError("response_format.schema", "requires type `json_object`")
    if schema is not None:
        check_schema(schema, where=get_schema_field(response_format))


def get_schema_field(response_format: ResponseFormat) -> str:
    """The path of the schema in the request, for error messages."""
    inner = ".json_schema" if response_format.json_schema is not None else ""
    return f"response_format{inner}.schema" if inner or response_format.schema_ is not None else "response_format"


def check_schema(schema: dict[str, Any], *, where: str) -> None:
    """Raise RequestError at `where` if the schema could take minutes to compile."""
    num_patterns = 0
    merges = False
    pending = [schema]
    while pending:
        part = pending.pop()
        if isinstance(part, list):
            pending += part
        elif isinstance(part, dict):
            num_patterns += "pattern" in part
            choices = part.keys() & {"$ref", "anyOf", "oneOf"}
            merges = merges or "allOf" in part or (bool(choices) and len(part.keys() - _ANNOTATION_KEYWORDS) > 1)
            pending += part.values()
    if merges and num_patterns > MAX_MERGED_PATTERNS:
        problem = f"merges schemas and has {num_patterns} patterns"
        raise RequestError(where, problem, allowed=f"up to {MAX_MERGED_PATTERNS}, or a schema without merging")


def check_grammar(grammar: str | None, *, where: str) -> None:
    """Raise RequestError at `where` if the grammar cannot be enforced; see `find_grammar_error`."""
    if grammar is None:
        return
    if len(grammar) > MAX_GRAMMAR:
        raise RequestError(where, f"yields a grammar of {len(grammar)} characters", allowed=f"up to {MAX_GRAMMAR}")
    if find_spec("llguidance") is None:
        raise RequestError(where, "this endpoint has no guided decoding", hint="install `lmray[guided]` on its nodes")
    if (problem := find_grammar_error(grammar)) is not None:
        raise RequestError(where, problem)
