"""The job that `lmray new train --generate` writes for a table of labels: a model that writes the label in a chat."""

from __future__ import annotations

from typing import Any

from generated import check_generated_job
from place import Place

from lmray.models.call import CHAT_ROUTE


def check(place: Place) -> tuple[str, dict[str, Any]]:
    # The generated job validates by its loss. With this metric, each validation also generates from the trained model.
    return check_generated_job(place, ["--generate", "train.metric_for_best_model=accuracy"], route=CHAT_ROUTE)
