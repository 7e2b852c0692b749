"""Reward for JSON that conforms to a schema."""

from __future__ import annotations

import json
from typing import Any

from jsonschema import SchemaError
from jsonschema.validators import validator_for
from pydantic import field_validator

from lmray.components.rewards.base import Reward, RewardInput

REFERENCES = ("$ref", "$dynamicRef", "$recursiveRef")


class JsonSchema(Reward):
    """1 if the final answer is JSON that is valid under a schema, else 0."""

    json_schema: dict[str, Any]
    """The JSON schema; external references are not allowed."""

    @field_validator("json_schema")
    @classmethod
    def _check_schema(cls, value: dict[str, Any]):
        try:
            validator_for(value).check_schema(value)
        except SchemaError as error:
            raise ValueError(f"is not a valid JSON schema: {error.message[:200]}") from None
        targets = [node[key] for node in _objects(value) for key in REFERENCES if isinstance(node.get(key), str)]
        if not all(target.startswith("#") for target in targets):
            raise ValueError("refers to an external schema; hint: put it under `$defs`, and refer to `#/$defs/NAME`")
        return value

    def score(self, completion: RewardInput) -> float:
        try:
            parsed = json.loads(completion.final_answer)
        except (ValueError, RecursionError):
            return 0.0
        return float(validator_for(self.json_schema)(self.json_schema).is_valid(parsed))


def _objects(value: object) -> list[dict[str, Any]]:
    """All objects in a JSON value, recursively."""
    if isinstance(value, dict):
        return [value] + [node for child in value.values() for node in _objects(child)]
    if isinstance(value, list):
        return [node for child in value for node in _objects(child)]
    return []
