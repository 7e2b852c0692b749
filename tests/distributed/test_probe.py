"""Sharded ranks record the outputs of the weights that are saved, which need not be those of the last step."""

from __future__ import annotations

import pytest

from lmray.artifacts.artifact import Artifacts
from lmray.storage.store import open_store
from lmray.testing.jobs import tiny_job, write_jsonl
from tests.support.ranks import train_ranks

BEST = {"train__load_best_model_at_end": True, "train__eval_steps": 1}


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        {"sharding": "fsdp2", "adapter": "full", "train__weight_averaging": {"last_fraction": 1.0}, **BEST},
        {"sharding": {"name": "fsdp2", "context_parallel": 2}},
    ],
    ids=["best", "context_parallel"],
)
def test_a_resumed_sharded_run_is_compared(tiny_model, tmp_path, changes):
    # The validation rows contradict the training rows, so the first step is the best.
    data = write_jsonl(
        tmp_path / "a.jsonl", [{"prompt": f"say {index}", "completion": "a" * 60} for index in range(24)]
    )
    held_out = write_jsonl(tmp_path / "b.jsonl", [{"prompt": "say", "completion": "BCDEFGHIJKLMNOPQRSTUVWXYZ" * 3}])
    usual = {"resources": {"workers": 2}, "output": {"artifact": "tuned"}, "train__max_steps": 3}
    usual["data__eval"] = {"split": None, "by": None, "sources": [{"source": str(held_out)}]}
    job = tiny_job(tiny_model, data, tmp_path / "store", **usual | changes)
    assert train_ranks(job, stop_at=2).status == "stopped"
    result = train_ranks(job)
    if job.train.load_best_model_at_end:
        assert result.metrics["train.best_step"] < 3
    assert Artifacts(open_store(job.storage)).find("tuned").origin["probe_difference"] < 1e-5
