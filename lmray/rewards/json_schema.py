"""JSON of a given form."""

from __future__ import annotations

import json
from typing import Any

from jsonschema import SchemaError
from jsonschema.validators import validator_for
from pydantic import field_validator

from lmray.rewards.base import Answered, Reward

REFERENCES = ("$ref", "$dynamicRef", "$recursiveRef")


class JsonSchema(Reward):
    """1 for JSON that fits a schema, else 0."""

    json_schema: dict[str, Any]
    """A JSON schema; it refers to nothing outside of itself."""

    @field_validator("json_schema")
    @classmethod
    def _is_schema(cls, value: dict[str, Any]):
        try:
            validator_for(value).check_schema(value)
        except SchemaError as error:
            raise ValueError(f"is no JSON schema: {error.message[:200]}") from None
        told = [one[key] for one in _objects(value) for key in REFERENCES if isinstance(one.get(key), str)]
        if not all(one.startswith("#") for one in told):
            raise ValueError("refers to a schema elsewhere; hint: write it below `$defs`, and refer to `#/$defs/NAME`")
        return value

    def score(self, answer: Answered) -> float:
        try:
            found = json.loads(answer.final_answer)
        except (ValueError, RecursionError):
            return 0.0
        return float(validator_for(self.json_schema)(self.json_schema).is_valid(found))


def _objects(value: Any) -> list[dict[str, Any]]:
    """All objects in a tree of JSON."""
    inner = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    return ([value] if isinstance(value, dict) else []) + [found for one in inner for found in _objects(one)]
