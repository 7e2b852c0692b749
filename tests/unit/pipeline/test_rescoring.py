"""A gate on a real training step, whose validation rows change."""

import json
from pathlib import Path

import pytest

from lmray.api.runner.in_process import run_in_process
from lmray.context import LocalContext
from lmray.pipeline.program import StepExecutor, pipeline
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store, run_folder
from lmray.train.record import read_record
from lmray.train.reporting.compare import RunComparison
from tests.unit.pipeline.conftest import PROMOTE, TRAIN


@pytest.mark.slow
@pytest.mark.parametrize(("first", "second"), [("lora", "full"), ("full", "lora")])
def test_production_of_another_kind_is_scored_on_the_new_rows(tiny_model, tmp_path, make, first, second):
    ran = []

    def write(name, completion):
        rows = [json.dumps({"prompt": f"{name} {number}", "completion": completion}) for number in range(8)]
        (tmp_path / name).write_text("\n".join(rows))
        return [{"source": str(tmp_path / name)}]

    def run(job, **options):
        ran.append(job.name)
        return run_in_process(job, **options)

    def release(name, adapter, steps, expected):
        job = {
            "kind": "train",
            "model": {"source": str(tiny_model), "dtype": "float32"},
            "data": {"train": write("train.jsonl", "red"), "eval": {"sources": write("test.jsonl", expected)}},
            "adapter": adapter,
            "train": {"max_steps": steps, "learning_rate": 0.01},
            "evaluate": {"tasks": ["f1"], "max_new_tokens": 2, "base": False},
            "output": {"artifact": "colours"},
        }
        gate = ["eval.loss <= production.eval.loss", "eval.f1 >= production.eval.f1 - 1"]
        whole = make({"train": {"job": job, "gate": gate}, "promote": PROMOTE}, name=name)
        context = LocalContext(run_folder(whole), scratch=tmp_path / "scratch")
        return pipeline(whole, context, StepExecutor(run)).details["steps"]["train"]

    good = release("good", first, 20, "QZJXVWK#")
    bad = release("bad", second, 1, "red")
    loss, f1 = bad["gate"]
    assert loss["bound"] < loss["value"] < good["metrics"]["eval.loss"]
    assert not loss["passed"] and f1["passed"]

    same_rows = release("same", second, 1, "QZJXVWK#")
    assert same_rows["gate"][0]["bound"] == good["metrics"]["eval.loss"]
    assert ran == ["good.train", "bad.train", "bad.train.production", "same.train"]

    records = [read_record(Path(step["run"])) for step in (bad, good, same_rows)]
    assert not RunComparison(records[:2]).best("eval.loss") and RunComparison(records[1:]).best("eval.loss")


@pytest.mark.parametrize(("trained", "candidate"), [(None, "nf4"), ("nf4", None)])
def test_production_keeps_its_own_quantization(fake, make, tmp_path, trained, candidate):
    fake(make({"train": {"job": TRAIN}}, name="earlier"))
    artifacts = Artifacts(open_store(str(tmp_path / "store")))
    facts = {"metrics": {"train.steps": 1}, "origin": {"score_digests": {}, "quantization": trained}}
    version = artifacts.register("colours", tmp_path / "adapter", base={"source": "x"}, run_key="first", **facts)
    artifacts.promote(version.ref, "production")
    used = {}
    run = fake.run

    def record(job):
        used[job.name.rpartition(".")[2]] = job.model.quantization
        return run(job)

    fake.run = record
    job = TRAIN | {"model": {"source": "smollm2-135m", "quantization": candidate}}
    fake(make({"train": {"job": job, "gate": ["eval.loss <= production.eval.loss"]}}))
    assert used == {"train": candidate, "production": trained, "candidate": candidate}
