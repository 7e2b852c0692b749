"""The records of a sweep's trials."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from lmray.store.upgrade.formats import split_format
from lmray.store.upgrade.jobs import rename_fields

_DIVERGENCE = re.compile(r"diverged\.json|\b(is|are) (nan|-?inf|not finite)\b")
"""How the releases that stored no cause recognized divergence in an error's text. A change of this pattern would change
the conclusions of their sweeps."""


def upgrade_trial(record: Mapping[str, Any], where: str) -> dict[str, Any]:
    """Returns today's form of a `trial.json`, whose values name fields of the trial's job."""
    number, fields = split_format(record, where)
    if number == 0 and "values" in fields:
        fields["values"] = rename_fields(fields["values"])
    return fields


def upgrade_timed_metrics(record: Mapping[str, Any], where: str) -> dict[str, Any]:
    """Returns today's form of a trial's `measured.json`. Format 0 held the metrics alone."""
    number, fields = split_format(record, where)
    return fields if number > 0 else {"metrics": fields}


def upgrade_result_digests(record: Mapping[str, Any], where: str) -> dict[str, Any]:
    """Returns today's form of a trial's `result_digests.json`. Format 0 held the files alone."""
    number, fields = split_format(record, where)
    return fields if number > 0 else {"files": fields}


def upgrade_trial_stop(record: Mapping[str, Any], where: str) -> dict[str, Any]:
    """Returns today's form of a trial's `stopped.json`."""
    number, fields = split_format(record, where)
    if number == 0:
        # The first scheduler wrote the same record for a trial that only waited at a rung for its promotion.
        fields.setdefault("final", False)
    return fields


def upgrade_trial_error(record: Mapping[str, Any], where: str) -> dict[str, Any]:
    """Returns today's form of a trial's `error.json`."""
    number, fields = split_format(record, where)
    if number > 0:
        return fields

    fields = {"error": "", "final": True, **fields}
    if fields.pop("state", "failed") == "oom":
        cause = "oom"
    elif _DIVERGENCE.search(fields["error"]):
        cause = "diverged"
    else:
        cause = "failed"
    fields.setdefault("cause", cause)
    return fields
