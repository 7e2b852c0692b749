"""A pipeline of tiny real jobs, in this process and without Ray."""

from __future__ import annotations

from typing import Any

from lmray.artifacts.artifact import Artifacts
from lmray.config import dump
from lmray.context import LocalContext
from lmray.pipeline.program import Surroundings, pipeline
from lmray.programs import in_this_process
from lmray.storage.store import open_store, run_folder
from lmray.testing.jobs import tiny_generate_job, tiny_job


def test_what_was_trained_is_measured_promoted_exported_and_asked(tiny_model, tiny_data, tmp_path, make, capsys):
    job: Any = dump(tiny_job(tiny_model, tiny_data, tmp_path / "store", train__max_steps=2))
    measured = {"kind": "evaluate", "model": job["model"], "data": job["data"], "evaluate": {"tasks": ["loss"]}}
    measured["targets"] = [{"label": "tuned", "adapter": "${steps.train.artifact}"}]
    asked = dump(tiny_generate_job(tiny_model, tiny_data, tmp_path / "store", data__max_rows=4))
    steps = {
        "train": {"job": {**job, "output": {"artifact": "colours"}}},
        "evaluate": {"job": measured, "gate": ["eval.loss <= production.eval.loss"]},
        "promote": {"promote": {"artifact": "${steps.train.artifact}"}},
        "export": {"export": {"artifact": "${steps.train.artifact}", "format": "peft"}, "after": ["promote"]},
        "ask": {"job": {**asked, "adapter": "${steps.promote.artifact}"}},
    }
    made = make(steps, max_concurrent_steps=1)

    def run():
        context = LocalContext(run_folder(made), scratch=tmp_path / "scratch")
        return pipeline(made, context, Surroundings(in_this_process))

    result = run()
    found = result.details["steps"]
    assert {one["state"] for one in found.values()} == {"succeeded"}, capsys.readouterr().err
    artifacts = Artifacts(open_store(made.storage))
    assert artifacts.find("colours@production").ref == found["train"]["artifact"] == result.artifact
    assert (run_folder(made) / "export" / "adapter_config.json").is_file()
    assert found["ask"]["metrics"]["generate.rows"] == 4
    assert run().status == "already-done"
