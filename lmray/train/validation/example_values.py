"""The per-example values behind a run's validation metrics, from which their confidence intervals are computed.

Each example has a sum and a count: a metric is the total of the sums over that of the counts. Shapes: N examples.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from lmray.store.storage.files import write_atomic
from lmray.store.upgrade.formats import with_format
from lmray.train.record import EXAMPLE_LOSSES, EXAMPLE_METRICS, read_optional_record

ExampleValues = Mapping[str, Sequence[tuple[float, int]]]
"""By metric, the sum and the count of each validation example."""


def write_example_values(run: Path, step: int, values: ExampleValues) -> None:
    """Stores the `values` of the validation at `step`. The loss has a file of its own."""
    others = dict(values)
    losses = others.pop("eval.loss", None)
    if losses:
        write_atomic(run / EXAMPLE_LOSSES, json.dumps(with_format({"step": step, "losses": losses})))
    if others:
        write_atomic(run / EXAMPLE_METRICS, json.dumps(with_format({"step": step, "metrics": others})))


def set_quantized_values(run: Path, values: ExampleValues | None) -> None:
    """Stores the `values` of a quantized result, which readers then get. None: the result is not quantized. Those of
    training stay in the file, because the run may be finished again with another `output.quantize`."""
    path = run / EXAMPLE_METRICS
    stored = read_optional_record(path)
    if stored is None:
        return

    previous = stored.pop("quantized", None)
    if values is not None:
        stored["quantized"] = values
    if values != previous:
        write_atomic(path, json.dumps(with_format(stored)))


def read_example_values(run: Path, metric: str) -> np.ndarray | None:
    """(N, 2) the sums and counts behind the validation metric `metric` of the run in the folder `run`. None if it has
    stored none, as for the scores of tasks, which `lmray.evaluate.scores` reads."""
    stored = read_optional_record(run / (EXAMPLE_LOSSES if metric == "eval.loss" else EXAMPLE_METRICS))
    if stored is None:
        return None

    values = stored["losses"] if metric == "eval.loss" else stored.get("quantized", stored["metrics"]).get(metric)
    return np.array(values, dtype=float) if values else None
