"""The probe of a trained model: a run's `probe.json`, and the probe of the best step in a checkpoint."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from lmray.store.upgrade.formats import split_format


def upgrade_probe(record: Mapping[str, Any], where: str) -> dict[str, Any]:
    """Returns the fields of a probe. Before 0.5.0, a probe had no samples of the weights."""
    number, fields = split_format(record, where)
    if number == 0:
        fields.setdefault("weights", [])
    return fields
