"""A pipeline of tiny real jobs, in this process and without Ray."""

from __future__ import annotations

from typing import Any

from lmray.config import dump
from lmray.context import LocalContext
from lmray.pipeline.program import StepExecutor, pipeline
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import tiny_generate_job, tiny_job
from tests.support.in_process import run_in_process


def test_train_evaluate_promote_export_and_generate(tiny_model, tiny_data, tmp_path, make, capsys):
    job: Any = dump(tiny_job(tiny_model, tiny_data, tmp_path / "store", train__max_steps=2))
    evaluation = {"kind": "evaluate", "model": job["model"], "data": job["data"], "evaluate": {"tasks": ["loss"]}}
    evaluation["targets"] = [{"label": "tuned", "adapter": "${steps.train.artifact}"}]
    generation = dump(tiny_generate_job(tiny_model, tiny_data, tmp_path / "store", data__max_rows=4))
    steps = {
        "train": {"job": {**job, "output": {"artifact": "colours"}}},
        "evaluate": {"job": evaluation, "gate": ["eval.loss <= production.eval.loss"]},
        "promote": {"promote": {"artifact": "${steps.train.artifact}"}},
        "export": {"export": {"artifact": "${steps.train.artifact}", "format": "peft"}, "after": ["promote"]},
        "ask": {"job": {**generation, "adapter": "${steps.promote.artifact}"}},
    }
    release = make(steps, max_concurrent_steps=1)

    def run():
        context = LocalContext(run_folder(release), scratch=tmp_path / "scratch")
        return pipeline(release, context, StepExecutor(run_in_process))

    result = run()
    outcomes = result.details["steps"]
    assert {one["state"] for one in outcomes.values()} == {"succeeded"}, capsys.readouterr().err
    artifacts = Artifacts(open_store(release.storage))
    assert artifacts.find("colours@production").ref == outcomes["train"]["artifact"] == result.artifact
    assert (run_folder(release) / "export" / "adapter_config.json").is_file()
    assert outcomes["ask"]["metrics"]["generate.rows"] == 4
    assert run().status == "already-done"
