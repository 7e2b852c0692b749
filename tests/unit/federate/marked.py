"""A site whose rows carry a marker, and jobs that set each field that takes text. The fields come from the job's
classes, not from the allowlist."""

from __future__ import annotations

import typing
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Literal

import yaml
from pydantic import BaseModel, JsonValue

from lmray.config import Component, Document, decode, dump
from lmray.job import FederateJob
from lmray.testing.jobs import write_jsonl

MARKER = "PRIVATE"
RAISING_TEMPLATE = (
    "{% for m in messages %}{% if 'patient' in m.content %}{{ raise_exception(m.content) }}{% endif %}"
    "{{ m.content }}{% endfor %}"
)


def write_site(folder: Path, model: Path, name: str = "north", address: str = "127.0.0.1:9092", **agrees: Any) -> Path:
    """Writes a site's rows and its policy, and returns the latter. The marker is in every cell, in the name of a
    column and in the site's paths."""
    rows = [
        {
            "prompt": f"patient {MARKER}-{number} of {name}",
            "completion": f"{MARKER}-{number % 3}",
            "notes": f"{MARKER} note {number % 6}",
            f"{MARKER}_id": number,
        }
        for number in range(24)
    ]
    data = write_jsonl(folder / f"{MARKER}-{name}.jsonl", rows)
    policy = {
        "site": {"name": name, "data": [{"source": str(data)}]},
        "storage": str(folder / f"{MARKER}-store-{name}"),
        "superlink": {"address": address},
        "agrees": {"models": [str(model)], **agrees},
    }
    path = folder / f"{name}.yaml"
    path.write_text(yaml.safe_dump(policy))
    return path


def make_tree(model: Path, **fields: Any) -> dict[str, Any]:
    """An ordinary federation as a coordinator sends it, with all defaults."""
    trained = {
        "name": "job",
        "model": {"source": str(model), "dtype": "float32"},
        "data": {"eval": {"split": 0.25}, "max_length": 256},
        "method": "sft",
        "adapter": {"name": "lora", "r": 4},
        "sharding": "single",
        "train": {"per_device_train_batch_size": 4, "learning_rate": 0.01},
        "evaluate": {"max_new_tokens": 2},
    }
    tree = {"name": "across", "job": trained, "sites": [{"name": "north"}], "rounds": 1, "local_steps": 1}
    tree["superlink"] = {"address": "127.0.0.1:9092"}
    return dump(decode(FederateJob, Document("the federation", tree | fields)))


def list_parts(annotation: Any) -> Iterator[Any]:
    """`annotation` and all that it is made of, but for the values of literals."""
    yield annotation
    if typing.get_origin(annotation) is not Literal:
        for inner in typing.get_args(annotation):
            yield from list_parts(inner)


def list_field_parts(cls: type[BaseModel], name: str) -> list[Any]:
    field = cls.model_fields[name]
    return [*list_parts(field.annotation), *field.metadata]


def find_component(parts: list[Any]) -> Component | None:
    return next((part for part in parts if isinstance(part, Component)), None)


def find_section(parts: list[Any]) -> type[BaseModel] | None:
    return next((part for part in parts if isinstance(part, type) and issubclass(part, BaseModel)), None)


def takes_text(parts: list[Any]) -> bool:
    return any(part is str or part is Any or part is JsonValue for part in parts)


Setter = Callable[[str], Any]
"""From a text to a part of a job that holds it."""


def list_text_fields(cls: type[BaseModel] = FederateJob, place: str = "") -> Iterator[tuple[str, Setter]]:
    """Every field below `cls` that takes text, in every built-in component: its dotted name and its setter."""
    for name in cls.model_fields:
        parts = list_field_parts(cls, name)
        origins = [typing.get_origin(part) for part in parts]
        is_list = tuple in origins
        for field, make in _list_setters(parts, f"{place}{name}", is_mapping=dict in origins):

            def set_field(text, name=name, make=make, is_list=is_list):
                return {name: [make(text)] if is_list else make(text)}

            yield field, set_field


def _list_setters(parts: list[Any], field: str, *, is_mapping: bool) -> Iterator[tuple[str, Setter]]:
    if component := find_component(parts):
        yield field, str
        for name in component.component_type.names():
            for inner, make in list_text_fields(component.component_type.load(name), f"{field}[{name}]."):
                yield inner, lambda text, name=name, make=make: {"name": name, **make(text)}
    elif section := find_section(parts):
        yield from list_text_fields(section, f"{field}.")
    elif takes_text(parts) and is_mapping:
        yield f"{field}.KEY", lambda text: {text: 2}
        yield field, lambda text: {"messages_text": text}
    elif takes_text(parts):
        yield field, str
