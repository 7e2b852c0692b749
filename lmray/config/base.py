"""The frozen base class of configs, and the annotation by which a field selects a component."""

from __future__ import annotations

import re
import typing
import unicodedata
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, Literal, SupportsIndex

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    GetJsonSchemaHandler,
    SerializationInfo,
    ValidationInfo,
    field_validator,
    model_serializer,
)
from pydantic_core import CoreSchema, PydanticCustomError, PydanticKnownError, core_schema

from lmray.common.redaction import shorten_urls
from lmray.component_types import ComponentType
from lmray.config.field_docs import read_field_docs
from lmray.config.plugins import (
    DIGEST_KEY,
    REFERENCE,
    find_component,
    get_plugin,
    list_names,
    load_component,
    load_components,
    restore_plugin,
)
from lmray.errors import ConfigError


class Config(BaseModel):
    """The base class of a job's sections: a frozen pydantic model that refuses unknown keys.

    A field's docstring is its help text and its JSON schema description.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False, protected_namespaces=())

    @classmethod
    def __get_pydantic_json_schema__(cls, schema: CoreSchema, handler: GetJsonSchemaHandler) -> dict[str, Any]:
        result = handler(schema)
        annotate_schema(handler.resolve_ref_schema(result), cls)
        return result

    def __repr_args__(self) -> Iterator[tuple[str | None, Any]]:
        for name, value in super().__repr_args__():
            yield name, shorten_urls({name: value})[name]

    def is_name_on_server(self, field: str) -> bool:
        """Whether `field`, which may otherwise hold a path, names a model of a server and no local file."""
        return False

    @field_validator("*", mode="before")
    @classmethod
    def _refuse_bool(cls, value: object, info: ValidationInfo) -> object:
        """Python treats `true` as 1; a job file must not."""
        types = set(_list_types(cls.model_fields[info.field_name or ""].annotation))
        if {int, float} & types and not {bool, Any} & types and _has_bool(value):
            raise PydanticKnownError("float_type" if float in types else "int_type")
        return value


def annotate_schema(schema: dict[str, Any], cls: type) -> None:
    """Adds the field docstrings of `cls` to its JSON schema as descriptions."""
    properties = schema.get("properties", {})
    for name, text in read_field_docs(cls).items():
        if name in properties:
            properties[name].setdefault("description", text)


def _list_types(annotation: object) -> Iterator[Any]:
    """The types that `annotation` is composed of; for literals, their types."""
    inner = typing.get_args(annotation)
    if typing.get_origin(annotation) is Literal:
        yield from map(type, inner)
    elif inner:
        for one in inner:
            yield from _list_types(one)
    else:
        yield annotation


def _has_bool(value: object) -> bool:
    return any(map(_has_bool, value)) if isinstance(value, (list, tuple)) else isinstance(value, bool)


class ComponentConfig(Config):
    """Base of component implementations: the config is the object. A built-in one is named after its file."""

    @property
    def name(self) -> str:
        plugin = get_plugin(type(self))
        return plugin.name if plugin else type(self).__module__.rpartition(".")[2]

    @model_serializer(mode="wrap")
    def _with_name(self, handler) -> dict[str, Any]:
        plugin = get_plugin(type(self))
        return {"name": self.name, **handler(self), **({DIGEST_KEY: plugin.digest} if plugin else {})}

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        """A plug-in is pickled with where to find its source, and with the digest that it must have there."""
        plugin = get_plugin(type(self))
        return (restore_plugin, (plugin,), self.__getstate__()) if plugin else super().__reduce_ex__(protocol)


class ClassSelector:
    """Base of the annotations of fields whose value selects its own class."""

    def select_class(self, value: object) -> type[BaseModel] | None:
        """The class that `value` names, or None when it names none."""
        raise NotImplementedError


def dump_member(member: Config, info: SerializationInfo) -> dict[str, Any]:
    """Serializes a field that a `ClassSelector` annotates, by the class of its value."""
    return member.model_dump(mode="json", exclude_unset=info.exclude_unset)


class Component(ClassSelector):
    """Annotation: the field holds an implementation of `component_type`, written `{name: NAME, ...}` or just `NAME`.

    A mapping without `name` means `default`, if there is one.
    """

    def __init__(self, component_type: ComponentType, *, default: str | None = None):
        self.component_type = component_type
        self.default = default

    def __get_pydantic_core_schema__(self, source: type, handler):
        return core_schema.no_info_plain_validator_function(
            lambda value: self.decode(value, source),
            serialization=core_schema.plain_serializer_function_ser_schema(
                dump_member, info_arg=True, when_used="always"
            ),
        )

    def __get_pydantic_json_schema__(self, schema, handler) -> dict[str, Any]:
        options = []
        classes = load_components(self.component_type)
        for name, cls in classes.items():
            body = handler.resolve_ref_schema(handler(cls.__pydantic_core_schema__))
            annotate_schema(body, cls)
            properties = {"name": {"const": name}, **body.get("properties", {})}
            properties |= {DIGEST_KEY: {"type": "string"}} if get_plugin(cls) else {}
            required = [*body.get("required", []), *([] if name == self.default else ["name"])]
            options.append({**body, "properties": properties, "required": required})
        if self.component_type.group:
            reference = {"type": "string", "pattern": REFERENCE, "description": "A plug-in, as `MODULE:CLASS`."}
            options += [{"type": "object", "properties": {"name": reference}, "required": ["name"]}, reference]
        return {"oneOf": [*options, *([{"enum": list(classes)}] if classes else [])]}

    def select_class(self, value: object) -> type[ComponentConfig] | None:
        name = None
        if isinstance(value, str):
            name = value
        elif isinstance(value, Mapping):
            name = value.get("name", self.default)
        return find_component(self.component_type, name)

    def decode(self, value: object, base: type = ComponentConfig) -> ComponentConfig:
        """The implementation that `value` describes. One built in Python is accepted if it is a `base`."""
        kind = self.component_type
        if isinstance(value, ComponentConfig) and (
            kind.is_base_of(type(value)) if kind.base else isinstance(value, base)
        ):
            return value
        if isinstance(value, str):
            value = {"name": value}
        context = {"word": kind.label, "allowed": ", ".join(list_names(kind))}
        if not isinstance(value, Mapping):
            raise PydanticCustomError("member", "expected a {word}: a name, or a mapping with `name`", context)
        fields = dict(value)
        name = fields.pop("name", self.default)
        if name is None:
            raise PydanticCustomError("member", "the {word}'s `name` is missing", context)
        try:
            cls = load_component(kind, str(name), digest=None if name in kind.names() else fields.pop(DIGEST_KEY, None))
        except ConfigError as error:
            context = {"allowed": error.allowed, "hint": error.hint, "found": error.found}
            raise PydanticCustomError("member", "{found}", context) from None
        return cls.model_validate(fields)


_NAME = re.compile(r"\w[\w.\-]{0,63}")


def validate_name(value: str) -> str:
    """`value` in Unicode normal form (NFC). Raises PydanticCustomError if it is not a valid name."""
    value = unicodedata.normalize("NFC", value)
    if not _NAME.fullmatch(value):
        raise PydanticCustomError(
            "name",
            "not a valid name",
            {"allowed": "1 to 64 letters (of any script), digits, `.`, `_`, `-`, the first a letter or digit; no `/`"},
        )
    return value


def is_name(value: str) -> bool:
    """Whether `value` is a valid name without normalization."""
    return unicodedata.is_normalized("NFC", value) and _NAME.fullmatch(value) is not None


def _number_to_name(value: object) -> object:
    """YAML reads `name: 2024` as a number; the user means a name."""
    if type(value) is float:
        quoted = f'write it in quotes: "{value}"'
        raise PydanticCustomError(
            "name", "a number, which loses its trailing zeros", {"allowed": "text", "hint": quoted}
        )
    return str(value) if type(value) is int else value


Name = Annotated[str, BeforeValidator(_number_to_name), AfterValidator(validate_name)]
"""The name of a job, artifact or adapter. It becomes part of a path, so it has no separator and no leading dot."""
