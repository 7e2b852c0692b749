"""Base of the requests that create work. They are strict: a field that had no effect would cost a whole job."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Literal, Self

from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator

from lmray.errors import did_you_mean
from lmray.inference.protocol.failures import RequestError

Metadata = Annotated[
    dict[Annotated[str, Field(max_length=64)], Annotated[str, Field(max_length=512)]], Field(max_length=16)
]


class RequestSection(BaseModel):
    """A request, or an object in one. Null means absent."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, allow_inf_nan=False, protected_namespaces=())

    @model_validator(mode="before")
    @classmethod
    def _check_fields(cls, raw: object) -> object:
        if not isinstance(raw, dict):
            return raw
        given = {name: value for name, value in raw.items() if value is not None}
        if (unknown := next((name for name in given if name not in cls.model_fields), None)) is not None:
            hint = did_you_mean(unknown, cls.model_fields) or f"the fields are {', '.join(cls.model_fields)}"
            raise ValueError(f"has no field `{unknown}`; hint: {hint}")
        return given

    @classmethod
    def parse(cls, body: object) -> Self:
        """Validates decoded JSON. Raises RequestError, which names the field."""
        if not isinstance(body, dict):
            raise RequestError(None, "the body is not a JSON object")
        try:
            return cls.model_validate(body)
        except ValidationError as error:
            raise _to_request_error(error, body) from None


class FileExpiry(RequestSection):
    anchor: Literal["created_at"]
    seconds: Annotated[int, Field(ge=3600, le=30 * 86_400)]


def _to_request_error(error: ValidationError, body: object) -> RequestError:
    """The first wrong field, with what each alternative of its type allows."""
    problems = [(_find_param(one["loc"], body, one["type"]), one) for one in error.errors(include_url=False)]
    param, first = problems[0]
    if first["type"] == "missing":
        return RequestError(param, "is missing")
    if first["type"] == "value_error":
        found, _, hint = str(first.get("ctx", {}).get("error")).partition("; hint: ")
        return RequestError(param, found, hint=hint or None)
    allowed = dict.fromkeys(one["msg"].removeprefix("Input should be ") for name, one in problems if name == param)
    return RequestError(param, f"is {repr(first['input'])[:80]}", allowed=", or ".join(allowed))


def _find_param(location: Sequence[str | int], body: object, kind: str) -> str | None:
    """The dotted path of `location`, without the names of a union's alternatives that pydantic puts into it."""
    path = []
    for index, key in enumerate(location):
        if isinstance(body, dict) and (key in body or (kind == "missing" and index == len(location) - 1)):
            path.append(str(key))
            body = body.get(key)
    return ".".join(path) or None
