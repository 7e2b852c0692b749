"""The `plan.json` of a training run or of batch inference."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping
from typing import Any

from lmray.store.upgrade.formats import split_format
from lmray.store.upgrade.jobs import fill_in_defaults, list_closed_fields, rename_fields
from lmray.store.upgrade.sections import Tree, find_section

_SOURCE_LINE = re.compile(r"(?P<source>.+?): .*?; (?P<rows>\d+) rows")
_PRUNING_METHODS = ("atp", "prune")
_CALIBRATION_KEY = "method.calibration_rows"
_CALIBRATION_ROWS = 32
"""What a pruning run took before plans chose the number."""


def upgrade_plan(record: Mapping[str, Any], where: str) -> Tree:
    """Returns the stored plan `record` in today's form.

    The `fields` of format 0 were those that its run key hashed: they have old names, and lack every later field at its
    default.
    """
    number, plan = split_format(record, where)
    if number > 0 or not isinstance(plan.get("fields"), dict):
        return plan

    fields = rename_fields(plan["fields"])
    kind = "train"
    if "engine.name" in fields:
        kind = "synthesize" if "recipe.name" in fields else "generate"
    _fill_in_dotted(fields, f"jobs.{kind}", "", is_flat=kind == "train")
    plan["fields"] = fields

    model = plan.get("model")
    if kind != "train" or not isinstance(model, dict):
        return plan

    # Without this setting, a function got strings if it treated messages as strings. What it got is not recorded.
    for reward in fields.get("method.rewards") or ():
        if reward.get("name") == "python" and reward.get("conversational") is None:
            reward.pop("conversational", None)

    facts: Tree = {"target_rule": "peft"}  # `all-linear` meant what it means to PEFT
    if fields.get("method.name") in _PRUNING_METHODS:
        facts["calibration_rows"] = fields.get(_CALIBRATION_KEY, _CALIBRATION_ROWS)
    if fields.get(_CALIBRATION_KEY) == _CALIBRATION_ROWS:  # it also stood for a number that was left to the plan
        del fields[_CALIBRATION_KEY]
    plan.setdefault("machines", [])  # the first plans did not record them
    return plan | {"model": facts | model}


def read_source_rows(data: Mapping[str, Any]) -> Mapping[str, int]:
    """The rows of each source, from the `data` of a stored plan. Up to 0.5.0, only its printed lines had them."""
    if "source_rows" in data:
        return data["source_rows"]

    counts = Counter[str]()
    for line in filter(None, map(_SOURCE_LINE.match, data.get("formats", ()))):
        counts[line["source"]] += int(line["rows"])
    return counts


def _fill_in_dotted(fields: Tree, part: str, prefix: str, *, is_flat: bool) -> None:
    """Writes out the later fields of the section whose keys in `fields` begin with `prefix`.

    Args:
        is_flat: Whether every mapping outside a list is spread over dotted keys, and not only the outermost.
    """
    section = find_section(part, {"name": fields.get(f"{prefix}name")})
    for name, inner_part in section.parts.items():
        if _has_keys(fields, f"{prefix}{name}."):
            _fill_in_dotted(fields, inner_part, f"{prefix}{name}.", is_flat=is_flat)
        else:
            fill_in_defaults(inner_part, fields.get(prefix + name))

    for name in list_closed_fields(section):
        key = prefix + name
        if name in section.later and key not in fields and not _has_keys(fields, f"{key}."):
            default = section.spell_out_default(name)
            fields |= _flatten(key, default) if is_flat else {key: default}


def _flatten(key: str, value: object) -> Tree:
    if not isinstance(value, dict):
        return {key: value}
    flat: Tree = {}
    for name, inner in value.items():
        flat |= _flatten(f"{key}.{name}", inner)
    return flat


def _has_keys(fields: Tree, prefix: str) -> bool:
    return any(key.startswith(prefix) for key in fields)
