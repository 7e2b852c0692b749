"""One file per component implementation, named after it."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import pytest

from lmray.component_types import COMPONENT_TYPES, class_name
from lmray.config import Component
from tests.architecture.source import ROOT, assert_none, name_of, tree_of

BASES = {
    "methods": "lmray.components.methods.base.Method",
    "adapters": "lmray.components.adapters.base.Adapter",
    "sharding": "lmray.components.sharding.base.Sharding",
    "aggregators": "lmray.components.aggregators.base.Aggregator",
    "rewards": "lmray.components.rewards.base.Reward",
    "recipes": "lmray.components.recipes.base.Recipe",
    "tasks": "lmray.components.tasks.base.Task",
    "trackers": "lmray.components.trackers.base.Tracker",
    "engines": "lmray.inference.engines.base.EngineConfig",
    "speculation": "lmray.inference.engines._native.speculation.base.SpeculationConfig",
    "optim": "lmray.components.optim.base.OptimizerConfig",
    "schedules": "lmray.components.schedules.base.Schedule",
    "mappings": "lmray.data.base.Mapping",
    "filters": "lmray.inference.output.filters.base.TextFilter",
    "templates": "lmray.models.templates.base.ChatTemplate",
}
MEMBERS = [(family, name) for family, members in COMPONENT_TYPES.items() for name in members.names()]


def base_of(family: str) -> type:
    module, _, name = BASES[family].rpartition(".")
    return getattr(import_module(module), name)


def file_of(family: str, name: str) -> Path:
    folder = ROOT / COMPONENT_TYPES[family].package.replace(".", "/")
    return folder / f"{name}.py" if (folder / f"{name}.py").is_file() else folder / name / "__init__.py"


def test_every_component_type_has_a_base_and_implementations():
    assert set(BASES) == set(COMPONENT_TYPES)
    for family, members in COMPONENT_TYPES.items():
        assert members.names(), f"{family} is empty: an empty folder is not a design"
        assert (base_of(family).__doc__ or "").strip(), f"the base of {family} has no docstring"


def odd_in_a_member(name: str, tree: ast.Module) -> Iterator[str]:
    """Problems of `tree`, the file of the implementation `name`."""
    public = [node for node in tree.body if isinstance(node, ast.ClassDef) and not node.name.startswith("_")]
    names = [node.name for node in public]
    if names != [class_name(name)] or snake_case(names[0]) != name:
        yield f"public classes {names}, not [{class_name(name)}]"
    if any(len(ast.get_docstring(one) or "") <= 10 for one in (tree, *public)):
        yield "the module or the class says nothing about itself"


def test_an_implementation_is_the_one_public_class_of_its_file():
    files = {file_of(family, name): name for family, name in MEMBERS}
    assert_none(
        f"{name_of(path)}: {odd}" for path, name in files.items() for odd in odd_in_a_member(name, tree_of(path))
    )


def test_the_rule_sees_a_wrong_class_name_and_a_missing_docstring():
    told = '"""What it is for."""\nclass Lora:\n    """What it is."""\n'
    assert list(odd_in_a_member("lora", ast.parse(told))) == []
    assert len(list(odd_in_a_member("dora", ast.parse(told)))) == 1
    assert len(list(odd_in_a_member("lora", ast.parse(told + "class Other:\n    pass\n")))) == 2


@pytest.mark.parametrize(("family", "name"), MEMBERS)
def test_an_implementation_derives_from_its_base_and_decodes_from_its_name(family, name):
    cls = COMPONENT_TYPES[family].load(name)
    assert issubclass(cls, base_of(family))
    if any(field.is_required() for field in cls.model_fields.values()):
        return
    member = Component(COMPONENT_TYPES[family])
    made = member.decode(name)
    assert type(made) is cls
    if name == "best_available":  # it is an endpoint's `auto`, and a serving job's copy reads it under that name
        assert made.name == "auto"
        return
    assert made.name == name
    dumped = made.model_dump(mode="json")
    assert dumped["name"] == name
    assert member.decode(dumped) == made


def snake_case(word: str) -> str:
    """A word begins at a capital letter, and at a number that letters follow: `Adamw8bit` is `adamw_8bit`."""
    return re.sub(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[a-z])(?=[0-9]+[a-z])", "_", word).lower()
