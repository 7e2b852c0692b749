"""The records of a sweep's trials.

The console of a running endpoint of 0.5.0 shows sweeps and registers their trials. It would refuse a format number in a
trial's `result.json` and `validation.json`, and would take one for a metric in `measured.json` and for a file in
`result_digests.json`. So these records are still written in format 0. It also needs `losses.json` apart from
`example_metrics.json`, and knows no `state` in `error.json` but `failed` and `oom`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from lmray.store.upgrade.formats import split_format

_DIVERGENCE = re.compile(r"diverged\.json|\b(is|are) (nan|-?inf|not finite)\b")
"""How the releases that stored no cause recognized divergence in an error's text. A change of this pattern would change
the conclusions of their sweeps."""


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

    fields = {"error": "", "state": "failed", "final": True, **fields}
    if fields["state"] == "oom":
        cause = "oom"
    elif _DIVERGENCE.search(fields["error"]):
        cause = "diverged"
    else:
        cause = "failed"
    fields.setdefault("cause", cause)
    return fields
