"""Field annotations: fields left out of the run key, and paths."""

from __future__ import annotations

from typing import Annotated, Any

from lmray.config import Config, HoldsPath, OmitFromRunKey, dump, dump_for_run_key
from lmray.config.annotations import find_annotated


class Inner(Config):
    old: int = 0
    new: Annotated[int, OmitFromRunKey()] = 1
    file: Annotated[str | None, HoldsPath()] = None


class Outer(Config):
    inner: Inner = Inner()
    many: tuple[Inner, ...] = ()
    more: Annotated[Any, OmitFromRunKey()] = ()


def test_the_run_key_omits_annotated_fields():
    one = Outer(inner=Inner(new=2), many=(Inner(),))
    assert dump_for_run_key(one) == {"inner": {"old": 0, "file": None}, "many": [{"old": 0, "file": None}]}
    assert dump(one)["many"][0]["new"] == 1


def test_annotated_fields_are_found_recursively():
    one = Outer(inner=Inner(file="a"), many=(Inner(), Inner(file="b")))
    found = {place: value for place, value, _ in find_annotated(one, HoldsPath)}
    assert found == {("inner", "file"): "a", ("many", 0, "file"): None, ("many", 1, "file"): "b"}
