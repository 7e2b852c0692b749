"""Component types (methods, adapters, ...): a package in which each file is one implementation, named in YAML by its
file name.

`lmray/components/adapters/lora.py` holds `class Lora` and is written `adapter: {name: lora}`. Listing reads file names
only; an implementation is imported when a job names it. Those from outside lmray are loaded by `lmray.config.plugins`.
"""

from __future__ import annotations

import importlib
import pkgutil
from dataclasses import dataclass
from functools import cache
from importlib.util import find_spec

from lmray.errors import ConfigError, did_you_mean


@dataclass(frozen=True)
class ComponentType:
    """A package of implementations: `package` is its dotted name, `label` what messages call one of them."""

    package: str
    label: str
    group: str = ""
    """The entry point group of its plug-ins; empty if it takes none."""
    base: str = ""
    """Dotted name of their base class."""

    def names(self) -> tuple[str, ...]:
        """Names of the built-in implementations, sorted; imports none of them."""
        return _names(self.package) if self.package else ()

    def is_base_of(self, cls: object) -> bool:
        """Whether `cls` derives from `base`, which is not imported for that."""
        return isinstance(cls, type) and any(f"{one.__module__}.{one.__name__}" == self.base for one in cls.__mro__)

    def load(self, name: str) -> type:
        """The class of the built-in implementation `name`. Raises ConfigError, which lists the known ones."""
        if name not in self.names():
            allowed = ", ".join(self.names())
            raise ConfigError(
                self.label, f"unknown {self.label} `{name}`", allowed=allowed, hint=did_you_mean(name, self.names())
            )
        module = importlib.import_module(f"{self.package}.{name}")
        return getattr(module, class_name(name))


@cache
def _names(package: str) -> tuple[str, ...]:
    spec = find_spec(package)
    assert spec is not None and spec.submodule_search_locations is not None, package
    found = pkgutil.iter_modules(spec.submodule_search_locations)
    return tuple(sorted(module.name for module in found if module.name != "base" and not module.name.startswith("_")))


def class_name(member: str) -> str:
    """`json_match` -> `JsonMatch`."""
    return "".join(part.capitalize() for part in member.split("_"))


METHODS = ComponentType("lmray.components.methods", "method", "lmray.methods", "lmray.components.methods.base.Method")
ADAPTERS = ComponentType("lmray.components.adapters", "adapter")
SHARDINGS = ComponentType("lmray.components.sharding", "sharding strategy")
AGGREGATORS = ComponentType(
    "lmray.components.aggregators", "aggregator", "lmray.aggregators", "lmray.components.aggregators.base.Aggregator"
)
REWARDS = ComponentType("lmray.components.rewards", "reward", "lmray.rewards", "lmray.components.rewards.base.Reward")
RECIPES = ComponentType("lmray.components.recipes", "recipe", "lmray.recipes", "lmray.components.recipes.base.Recipe")
TASKS = ComponentType("lmray.components.tasks", "evaluation task", "lmray.tasks", "lmray.components.tasks.base.Task")
TRACKERS = ComponentType(
    "lmray.components.trackers", "tracker", "lmray.trackers", "lmray.components.trackers.base.Tracker"
)
ENGINES = ComponentType("lmray.inference.engines", "engine")
SPECULATIONS = ComponentType("lmray.inference.engines._native.speculation", "speculative decoding method")
OPTIMIZERS = ComponentType("lmray.components.optim", "optimizer")
SCHEDULES = ComponentType("lmray.components.schedules", "learning-rate schedule")
MAPPINGS = ComponentType("lmray.data.mappings", "data mapping", "lmray.mappings", "lmray.data.base.Mapping")
FILTERS = ComponentType(
    "lmray.inference.output.filters",
    "content filter",
    "lmray.filters",
    "lmray.inference.output.filters.base.TextFilter",
)
TEMPLATES = ComponentType("lmray.models.templates", "chat template")
COMPONENT_TYPES = {
    "methods": METHODS,
    "adapters": ADAPTERS,
    "sharding": SHARDINGS,
    "aggregators": AGGREGATORS,
    "rewards": REWARDS,
    "recipes": RECIPES,
    "tasks": TASKS,
    "trackers": TRACKERS,
    "engines": ENGINES,
    "speculation": SPECULATIONS,
    "optim": OPTIMIZERS,
    "schedules": SCHEDULES,
    "mappings": MAPPINGS,
    "filters": FILTERS,
    "templates": TEMPLATES,
}
CALLBACKS = ComponentType("", "callback", "lmray.callbacks", "lmray.train.callbacks.base.Callback")
"""Plug-ins only: a job selects the built-in callbacks by its settings."""
PLUGIN_TYPES = {key: kind for key, kind in COMPONENT_TYPES.items() if kind.group} | {"callbacks": CALLBACKS}
