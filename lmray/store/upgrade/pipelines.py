"""The records of a pipeline's steps."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from lmray.store.upgrade.formats import split_format
from lmray.store.upgrade.jobs import upgrade_values
from lmray.store.upgrade.scoring import upgrade_gate_verdict
from lmray.store.upgrade.sections import Tree


def upgrade_step(record: Mapping[str, Any], others: Mapping[str, Mapping[str, Any]], where: str) -> Tree:
    """Returns the `record` of a step in today's form. `others` are the stored records of all steps, by name.

    Format 0 knew a step's job and its dependencies only by a digest, and before 0.5.0 it had no inputs.
    """
    number, step = split_format(record, where)
    if number > 0:
        return step

    step["verdicts"] = [upgrade_gate_verdict(verdict) for verdict in step["verdicts"]]
    if not step.pop("settings", ""):
        step["inputs"] = None

    # A step begins after its dependencies. So a dependency that began later has run again since.
    step["needs"] = {}
    for name, other in others.items():
        is_earlier = isinstance(other, Mapping) and other.get("began", math.inf) <= step["began"]
        if is_earlier and other is not record:
            step["needs"][name] = other.get("key")

    job = step.get("job")
    step["written"] = []
    if job is not None:
        step["job"], step["written"] = upgrade_values(_find_part(job), job)
    return step


def _find_part(job: Mapping[str, Any]) -> str:
    if "kind" in job:
        return "jobs"
    return "Promotion" if "stage" in job else "Export"
