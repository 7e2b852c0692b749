"""The job that `lmray new train` writes for a table of labels: a decision model, whose task scores each validation."""

from __future__ import annotations

from typing import Any

from generated import check_generated_job
from place import Place

from lmray.models.call import DECISION_ROUTE


def check(place: Place) -> tuple[str, dict[str, Any]]:
    return check_generated_job(place, [], route=DECISION_ROUTE)
