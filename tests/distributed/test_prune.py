"""Two-stage pruning, ATP's warm start and their teacher on two ranks: the loss curve and the masks of one."""

from __future__ import annotations

import pytest

from lmray.testing.jobs import run_here, tiny_rows, write_jsonl
from lmray.testing.tiny import tiny_model_folder
from tests.distributed.test_atp import atp_job, same
from tests.support.matrix import GLOBAL_BATCH_SIZE
from tests.support.pruned import TINY_ATP
from tests.support.ranks import train_ranks

PRUNE = {"name": "prune", "remaining": 0.6, "multiple_of": 8, "calibration_rows": 7}
"""An odd number of rows gives the second rank a dummy micro-batch."""
SLICED_ATP = {**TINY_ATP, "recovery": "sliced", "calibration_rows": 7}
CASES = [
    pytest.param("ddp", PRUNE, id="wanda_sp"),
    pytest.param("fsdp2", {**PRUNE, "criterion": "taylor", "layers": 1, "remaining": 0.4}, id="taylor"),
    pytest.param("fsdp2", {**SLICED_ATP, "search": "joint"}, id="joint", marks=pytest.mark.slow),
    pytest.param("fsdp2", SLICED_ATP, id="search first", marks=pytest.mark.slow),
    pytest.param("ddp", {**PRUNE, "recovery": "masked"}, id="masked", marks=pytest.mark.slow),
    pytest.param("ddp", {**PRUNE, "criterion": "depth"}, id="depth", marks=pytest.mark.slow),
    pytest.param("fsdp2", {**PRUNE, "criterion": "magnitude"}, id="magnitude", marks=pytest.mark.slow),
    pytest.param("ddp", {**TINY_ATP, "search_fraction": 0.1}, id="atp", marks=pytest.mark.slow),
    pytest.param("fsdp2", {**TINY_ATP, "schedule": "warm_start"}, id="warm start", marks=pytest.mark.slow),
]


@pytest.mark.parametrize(("strategy", "method"), CASES)
def test_two_ranks_with_a_teacher_resume_and_match_one(tiny_model, tmp_path, strategy, method):
    apart = [row | {"prompt": f"{number}", "topic": f"{number}"} for number, row in enumerate(tiny_rows(40))]
    rows, teacher = write_jsonl(tmp_path / "rows.jsonl", apart), tiny_model_folder(tmp_path / "teacher", seed=1)
    changes = {"method": {**method, "teacher": {"source": str(teacher)}}, "train__max_steps": 4}
    changes |= {"train__gradient_checkpointing": method.get("criterion") == "taylor"}
    one_by_one = {"train__per_device_train_batch_size": 1, "train__gradient_accumulation_steps": GLOBAL_BATCH_SIZE // 2}
    alone = atp_job(tiny_model, rows, tmp_path, "single", 1, **changes)
    shared = atp_job(tiny_model, rows, tmp_path, strategy, 2, **changes, **one_by_one)
    run_here(alone, tmp_path / "scratch")
    assert train_ranks(shared, stop_at=2).status == "stopped"
    if shared.method.slices:  # that was before the slice
        assert train_ranks(shared, stop_at=5).status == "stopped"
    assert train_ranks(shared).status == "succeeded"
    same(shared, alone)
