"""Reads, shows and submits jobs in a process that ends at the first import of a heavy library, with the stack that led
there. `test_imports.py` runs each step: `python -m tests.architecture.light_jobs STEP...`."""

from __future__ import annotations

import os
import pickle
import sys
import traceback
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import lmray
from lmray.cli import main
from lmray.component_types import COMPONENT_TYPES
from lmray.errors import ConfigError

HEAVY = {"torch", "transformers", "peft", "datasets", "pandas", "pyarrow", "scipy", "matplotlib"}
HEAVY |= {"PIL", "tokenizers", "safetensors", "huggingface_hub"}  # which the client lacks too
CONFIGS = Path("configs")
PLACES = {
    "methods": ("train/demo", "method"),
    "adapters": ("train/demo", "adapter"),
    "sharding": ("train/demo", "sharding"),
    "aggregators": ("federate/demo", "aggregator"),
    "rewards": ("train/grpo", "method.rewards[]"),
    "recipes": ("synthesize/demo", "recipe"),
    "tasks": ("train/demo", "evaluate.tasks[]"),
    "trackers": ("train/demo", "report_to[]"),
    "engines": ("serve/demo", "engine"),
    "speculation": ("generate/demo", "engine.speculation"),
    "optim": ("train/demo", "train.optim"),
    "schedules": ("train/demo", "train.lr_scheduler_type"),
    "mappings": ("train/demo", "data.train.0.mapping"),
    "filters": ("serve/demo", "filters[]"),
}
"""A config and the key at which it takes a component of each type; `[]` marks a list. Templates have no fields."""
NEEDED_VALUES = {
    "documents": [{"source": "docs"}],
    "function": "json:loads",
    "json_schema": {"type": "object"},
    "long": 20,
    "model": {"source": "some/model"},
    "pattern": "a+",
    "reference": "{{ item.answer }}",
    "short": 10,
    "source": "some/model",
    "tasks": ["piqa"],
    "teacher": {"source": "some/model"},
    "unlabeled": [{"source": "rows.jsonl"}],
    "url": "http://127.0.0.1:1/v1",
}
"""Values for the required fields of components."""
VALUES_BY_TYPE = {"boolean": [True, False], "integer": [2], "number": [0.25], "string": ["text"], "object": [{}]}


def exit_at_heavy_import(event: str, arguments: tuple[Any, ...]) -> None:
    """An audit hook. It raises nothing, because the importer might catch that."""
    if event == "import" and arguments[0].partition(".")[0] in HEAVY:
        frames = [frame for frame in traceback.extract_stack()[:-1] if not frame.filename.startswith("<frozen")]
        print(*traceback.format_list(frames), f"imports {arguments[0]}", file=sys.stderr, flush=True)
        os._exit(1)


def read() -> None:
    """Imports every component and reads every config."""
    for component_type in COMPONENT_TYPES.values():
        for name in component_type.names():
            component_type.load(name)

    for path in CONFIGS.glob("*/*.yaml"):
        job = lmray.load(path)
        job.request_resources()
        assert pickle.loads(pickle.dumps(job)) == job


def resolve_reference(schema: dict[str, Any], definitions: dict[str, Any]) -> dict[str, Any]:
    if "$ref" in schema:
        return definitions[schema["$ref"].rpartition("/")[2]]
    return schema


def list_values(schema: dict[str, Any], definitions: dict[str, Any]) -> Iterator[Any]:
    """Values for a field with the JSON schema `schema`: all its choices, and one of each of its types."""
    schema = resolve_reference(schema, definitions)
    for branch in schema.get("anyOf", ()):
        yield from list_values(branch, definitions)
    if "items" in schema:
        yield from ([value] for value in list_values(schema["items"], definitions))
    if "const" in schema:
        yield schema["const"]
    yield from schema.get("enum") or VALUES_BY_TYPE.get(schema.get("type", ""), ())


def list_settings(config_class: Any) -> Iterator[dict[str, Any]]:
    """Settings that each change one field of `config_class`. Some are invalid, which leads through the errors."""
    schema = config_class.model_json_schema()
    definitions = schema.get("$defs", {})
    # A section with a short form has its fields in one of several branches.
    properties = {}
    for branch in schema.get("anyOf", [schema]):
        properties |= resolve_reference(branch, definitions).get("properties", {})
    assert properties or not config_class.model_fields, config_class

    yield {}
    yield {"misspelled": 1}
    for field, field_schema in properties.items():
        for value in list_values(field_schema, definitions):
            if value != field_schema.get("default"):
                yield {field: value}


def vary_components() -> None:
    """Puts every component into a job, with other values for each of its fields."""
    for type_name in COMPONENT_TYPES.keys() - {"templates"}:
        config, key = PLACES[type_name]
        job = lmray.load(CONFIGS / f"{config}.yaml")
        num_valid = 0
        for name in COMPONENT_TYPES[type_name].names():
            component_class: Any = COMPONENT_TYPES[type_name].load(name)
            fields = component_class.model_fields
            needed = {field: NEEDED_VALUES[field] for field in fields if fields[field].is_required()}
            for setting in list_settings(component_class):
                tree = {"name": name} | needed | setting
                with suppress(ConfigError):
                    job.changed({key.removesuffix("[]"): [tree] if key.endswith("[]") else tree}).request_resources()
                    num_valid += 1
        assert num_valid, f"{config} takes none of the {type_name} at `{key}`"


def vary_sections() -> None:
    """Gives other values to the fields of each kind's sections, such as `model.quantization`."""
    for path in CONFIGS.glob("*/demo.yaml"):
        job = lmray.load(path)
        for key, section in job:
            if hasattr(section, "model_json_schema"):
                for setting in list_settings(type(section)):
                    with suppress(ConfigError):
                        job.changed({f"{key}.{field}": value for field, value in setting.items()}).request_resources()


def run_command(*words: str, exit_code: int = 0) -> None:
    try:
        main(words)
    except SystemExit as end:
        assert end.code == exit_code, words


def show() -> None:
    for path in CONFIGS.glob("*/demo.yaml"):
        run_command("show", str(path))
    run_command("show", "methods")
    run_command("show", "models")
    run_command("schema", "pipeline")
    run_command("show", "configs/train/demo.yaml", "adapter=lroa", "method.betta=1", "lora_rank=8", exit_code=2)


def submit() -> None:
    """Submits a job of each kind, and one with its data, to a stand-in for Ray's client."""
    client = Mock()
    client.list_jobs.return_value = []
    with (
        patch("lmray.on_ray.jobs.submission.connect", return_value=client),
        patch("lmray.on_ray.private.request_dashboard", return_value=Mock(ok=False)),
        patch("lmray.on_ray.jobs.submission.Run.status", return_value="pending"),
        patch("lmray.on_ray.jobs.cluster_version.fetch_version", return_value=None),
    ):
        paths = list(CONFIGS.glob("*/demo.yaml"))
        for path in paths:
            lmray.submit(lmray.load(path))
        run_command("submit", "configs/train/grpo-tools.yaml", "--upload")
    assert client.submit_job.call_count == len(paths) + 1


if __name__ == "__main__":
    assert HEAVY.isdisjoint(sys.modules)
    sys.addaudithook(exit_at_heavy_import)
    for step in sys.argv[1:]:
        globals()[step]()
