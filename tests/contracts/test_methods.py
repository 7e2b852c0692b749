"""Contract of every method: losses are additive sums, counts are known before the forward pass, and it trains."""

from __future__ import annotations

import math

import pytest

from lmray.component_types import METHODS
from lmray.components.rewards.length import Length
from lmray.store.storage.store import run_folder
from lmray.testing.contracts import check_method
from lmray.testing.jobs import curve, run_here, tiny_job, tiny_rows, write_jsonl
from lmray.testing.tiny import tiny_model_folder
from tests.support.pruned import TINY_ATP

NAMES = [name for name in METHODS.names() if name not in ("embed", "rerank")]
"""Those two train other kinds of model: see tests/numerics/test_pooling.py."""
SETTINGS = {name: {"rewards": (Length(short=1, long=2),)} for name in ("grpo", "raft")}
SETTINGS["distill"] = {"teacher": {"source": "any"}}


@pytest.mark.parametrize("name", NAMES)
def test_micro_batch_losses_sum_to_the_batch_loss(name):
    check_method(METHODS.load(name)(**SETTINGS.get(name, {})))


ONLINE = {"rewards": [{"name": "regex", "pattern": "[aeiou0-4]"}], "num_prompts": 4, "max_completion_length": 6}
RUN_SETTINGS = {"grpo": ONLINE, "raft": ONLINE, "atp": TINY_ATP, "prune": {"remaining": 0.7, "multiple_of": 8}}


def make_row(name: str, row: dict, number: int) -> dict:
    if name == "pretrain":
        return {"text": row["prompt"] * 8 + row["completion"]}
    if name == "kto":
        return row | {"label": number % 2 == 0}
    if name != "distill" and METHODS.load(name).data_kind == "pairs":
        return {"prompt": row["prompt"], "chosen": row["completion"], "rejected": "no"}
    return row


@pytest.mark.quick
@pytest.mark.parametrize("name", NAMES)
def test_a_run_takes_its_steps_and_saves_a_model(name, tiny_model, tmp_path):
    settings = RUN_SETTINGS.get(name, {})
    if name == "distill":
        settings = {"teacher": {"source": str(tiny_model_folder(tmp_path / "teacher", seed=1))}}
    rows = write_jsonl(tmp_path / "rows.jsonl", [make_row(name, row, at) for at, row in enumerate(tiny_rows(40))])
    changes = {"method": {"name": name, **settings}, "data__eval": {"split": 0.25, "by": None}}
    job = tiny_job(tiny_model, rows, tmp_path / "store", **changes)
    assert run_here(job, tmp_path / "scratch").status == "succeeded"
    losses = curve(job)
    assert len(losses) == job.train.max_steps and all(map(math.isfinite, losses))
    assert len(set(losses)) > 1 and any(curve(job, "train.grad_norm"))
    assert any(path.parent.name in ("adapter", "model") for path in run_folder(job).glob("*/*.safetensors"))
