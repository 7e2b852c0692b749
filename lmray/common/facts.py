"""`Facts`, the base of the parts of a plan: a JSON object whose entries are read as typed fields."""

from __future__ import annotations

from inspect import get_annotations
from typing import Any

_REQUIRED = object()


class Facts(dict[str, Any]):
    """A dict with a read-only field for each name that a subclass annotates.

    A field's default stands for an absent entry, and is never stored. So a plan is written back as it was read, with
    the entries that only another release knows, and programs that read it by key keep working.
    """

    def __init_subclass__(cls) -> None:
        for name in get_annotations(cls):
            default = vars(cls).get(name, _REQUIRED)
            setattr(cls, name, _make_field(name, default))


def _make_field(name: str, default: object) -> property:
    def get(facts: Facts) -> object:
        if default is _REQUIRED:
            return facts[name]
        return facts.get(name, default)

    return property(get)
