"""The records of a federation's rounds."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from lmray.store.upgrade.formats import split_format


def upgrade_round(record: Mapping[str, Any], where: str) -> dict[str, Any]:
    """Returns today's form of a `round.json`."""
    number, fields = split_format(record, where)
    if number == 0:
        # Up to 0.2.0, sites were weighted by the examples that they had seen. A federation keeps its rule.
        fields.setdefault("weighting", "samples")
    return fields
