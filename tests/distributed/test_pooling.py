"""An embedder's negatives are gathered over the ranks: their number leaves the loss curve unchanged."""

from __future__ import annotations

import pytest
from safetensors.torch import load_file

from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here
from tests.pooling_models import make_decision_job, make_job, make_rows, save_model
from tests.support.ranks import train_ranks

pytestmark = pytest.mark.slow
CLASSES = [{"text": row["positive"], "label": str(index % 5)} for index, row in enumerate(make_rows(30))]
LISTS = [row | {"positive": [row["positive"], f"fee {n % 4}", f"top {n % 3}"]} for n, row in enumerate(make_rows(26))]


@pytest.mark.parametrize(
    ("kind", "adapter", "rows"),
    [("encoder", "full", CLASSES), ("decoder", "lora", None), ("reranker", "lora", None), ("encoder", "full", LISTS)],
)
def test_two_ranks_match_one(tmp_path, kind, adapter, rows):
    model = save_model(tmp_path / "model", kind)
    shared = {"adapter": adapter, "evaluate": {"tasks": ["retrieval"]}, "train__max_steps": None}
    shared |= {"train__num_train_epochs": 1}
    alone = make_job(model, tmp_path / "alone", rows, **shared)
    expected = run_here(alone, tmp_path / "scratch")
    split = {"resources__workers": 2, "train__per_device_train_batch_size": 2, "train__gradient_accumulation_steps": 2}
    for strategy in ("ddp", "fsdp2"):
        both = make_job(model, tmp_path / strategy, rows, **shared, **split, sharding=strategy)
        result = train_ranks(both)
        for name in ("train.loss", "eval.loss"):
            assert curve(both, name) == pytest.approx(curve(alone, name), abs=1e-5)
        for name in ("eval.mrr", "base.mrr"):
            assert result.metrics[name] == pytest.approx(expected.metrics[name])
        found, wanted = (load_file(run_folder(job) / "model" / "model.safetensors") for job in (both, alone))
        assert found.keys() == wanted.keys()
        names = [name for name in wanted if not name.endswith("key.bias")]  # its gradient is only rounding
        assert max((found[name] - wanted[name]).abs().max() for name in names) < 1e-4


def test_two_ranks_fit_the_head_of_one(tmp_path):
    model = save_model(tmp_path / "model", "encoder")
    shared = {"train__eval_steps": 2, "train__metric_for_best_model": "log_loss", "train__load_best_model_at_end": True}
    alone = make_decision_job(model, tmp_path / "alone", **shared)
    expected = run_here(alone, tmp_path / "scratch")
    split = {"resources__workers": 2, "train__per_device_train_batch_size": 4}
    for strategy in ("ddp", "fsdp2"):
        both = make_decision_job(model, tmp_path / strategy, **shared, **split, sharding=strategy)
        result = train_ranks(both)
        # The head's solver stops at a tolerance, so rounding in the embeddings is amplified.
        assert curve(both, "eval.log_loss") == pytest.approx(curve(alone, "eval.log_loss"), rel=1e-2)
        for name in ("eval.log_loss", "base.log_loss"):
            assert result.metrics[name] == pytest.approx(expected.metrics[name], rel=1e-2)
