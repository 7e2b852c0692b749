"""A training leaves with its version what the verdict needs."""

from __future__ import annotations

import pytest

from lmray.evaluate.verdict import PromotionRefusedError
from lmray.serve.promotion import promote_version
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.jobs import run_here, tiny_job, write_jsonl


def test_a_model_that_has_learned_nothing_does_not_beat_the_most_frequent_label(tiny_model, tmp_path):
    def write(name: str, numbers: range) -> list[dict[str, str]]:
        rows = [{"prompt": f"ticket {number}", "completion": "sales" if number % 4 else "legal"} for number in numbers]
        return [{"source": str(write_jsonl(tmp_path / name, rows))}]

    data = {"train": write("train.jsonl", range(8)), "eval": {"sources": write("test.jsonl", range(8, 16))}}
    changes = {f"data__{name}": value for name, value in data.items()}
    scoring = {"tasks": ["accuracy", "macro_f1"], "max_new_tokens": 2, "base": True}
    job = tiny_job(
        tiny_model,
        tmp_path,
        tmp_path / "store",
        train__max_steps=1,
        evaluate=scoring,
        output={"artifact": "faq"},
        **changes,
    )
    run_here(job, tmp_path / "scratch")

    registry = Artifacts(open_store(job.storage))
    origin = registry.find("faq").origin
    assert origin["most_frequent_label"] == pytest.approx({"eval.accuracy": 0.75, "eval.macro_f1": 3 / 7})
    assert 0 < origin["base_margins"]["eval.accuracy"] < 1
    with pytest.raises(PromotionRefusedError, match=r"most frequent label: accuracy 0 against 0\.75"):
        promote_version(registry, "faq", "production")
