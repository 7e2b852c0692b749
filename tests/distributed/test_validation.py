"""Validation on several ranks stores the per-example values of one rank."""

from __future__ import annotations

import pytest

from lmray.store.storage.store import run_folder
from lmray.testing.jobs import run_here, tiny_job, tiny_rows, write_jsonl
from lmray.train.validation.example_values import read_example_values
from tests.contracts.test_methods import make_row
from tests.support.ranks import train_ranks

PRUNE = {"name": "prune", "remaining": 0.7, "multiple_of": 8}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "steps", "metric"),
    [({"name": "dpo"}, 2, "eval.preference_margin"), (PRUNE, 0, "eval.loss")],
    ids=["pairs", "pruned without steps"],
)
def test_shards_give_the_values_of_one_worker(tiny_model, tmp_path, method, steps, metric):
    # No prompt occurs twice, since a validation row that training has too is left out.
    distinct = [row | {"prompt": f"{at} {row['prompt']}"} for at, row in enumerate(tiny_rows(28))]
    rows = [make_row(method["name"], row, at) for at, row in enumerate(distinct)]
    data = write_jsonl(tmp_path / "rows.jsonl", rows)
    changes = {"method": method, "train__max_steps": steps, "data__eval": {"split": 0.25, "by": None}}
    one = tiny_job(tiny_model, data, tmp_path / "store", **changes)
    two = one.changed(
        {"name": "two", "sharding": "fsdp2", "resources.workers": 2, "train.per_device_train_batch_size": 2}
    )
    expected = run_here(one, tmp_path / "scratch")
    found = train_ranks(two)

    assert found.metrics["model.parameters"] == expected.metrics["model.parameters"]
    values = read_example_values(run_folder(two), metric)
    assert len(values) == 7 and values == pytest.approx(read_example_values(run_folder(one), metric), abs=1e-2)
