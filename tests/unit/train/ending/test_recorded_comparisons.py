"""A training leaves with its version what the verdict needs."""

from __future__ import annotations

import pytest

from lmray.evaluate.command import EvaluateCommand, make_job
from lmray.evaluate.verdict import PromotionRefusedError
from lmray.job import TrainJob
from lmray.serve.promotion import promote_version, propose_promotion
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.jobs import run_here, tiny_job, write_jsonl
from tests.support.in_process import run_in_process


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


@pytest.mark.integration
@pytest.mark.parametrize("way", ["evaluation", "ending"])
def test_a_later_comparison_with_the_base_model_counts(tiny_model, tmp_path, monkeypatch, way):
    monkeypatch.setenv("LMRAY_STORE", str(tmp_path / "store"))

    def write(numbers: range, completion: str) -> str:
        rows = [{"prompt": f"ticket {number}", "completion": completion} for number in numbers]
        return str(write_jsonl(tmp_path / f"{numbers.start}.jsonl", rows))

    held_out = write(range(12), "a")

    def make_training(name: str, model: str, data: str, adapter: str) -> TrainJob:
        return TrainJob(
            name=name,
            model={"source": model, "dtype": "float32"},
            data={"train": data, "eval": held_out},
            train={"max_steps": 6, "learning_rate": 0.02},
            adapter=adapter,
            evaluate={"tasks": ["loss"], "base": False},
            output={"artifact": name},
        )

    base = run_in_process(make_training("good", str(tiny_model), write(range(20, 30), "a"), "full"))
    job = make_training("faq", base.details["model"], write(range(30, 40), "zq xk"), "lora")
    ref = run_in_process(job).artifact
    registry = Artifacts(open_store())
    assert not propose_promotion(registry, ref, "production").objections

    if way == "ending":
        assert run_in_process(job.changed({"evaluate.base": True})).artifact == ref
    else:
        run_in_process(make_job(EvaluateCommand(["base", ref], "loss", [held_out])))
    with pytest.raises(PromotionRefusedError, match="worse than its base model"):
        promote_version(registry, ref, "production")
