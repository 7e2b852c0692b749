"""`lmray run` of a pipeline that is killed midway. Its fast twin is `tests/unit/pipeline/test_program.py`."""

from __future__ import annotations

import pytest

from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.waiting import wait_until
from tests.e2e.conftest import Shell, last_step, one_json

STEPS = """
kind: pipeline
name: release
steps:
  train: {job: train.yaml, changes: {train.max_steps: 120, train.save_steps: 10}}
  evaluate:
    job:
      extends: measure.yaml
      targets: [{label: tuned, adapter: "${steps.train.artifact}"}]
    gate: [eval.loss <= 100]
  promote: {promote: {artifact: "${steps.train.artifact}"}}
"""


@pytest.fixture
def pipeline_file(shell: Shell, train_file):
    head, _, rest = train_file.read_text(encoding="utf-8").partition("\nmethod:")
    assert rest
    measure = head.replace("kind: train", "kind: evaluate") + "\nevaluate: {tasks: [loss]}\n"
    (shell.folder / "measure.yaml").write_text(measure, encoding="utf-8")
    path = shell.folder / "pipeline.yaml"
    path.write_text(STEPS, encoding="utf-8")
    return path


@pytest.mark.slow  # two minutes
@pytest.mark.usefixtures("forks")
def test_killed_pipeline_gives_the_same_artifact_and_a_failed_gate_changes_nothing(shell, pipeline_file, tmp_path):
    whole = shell.lmray("run", pipeline_file.name, "name=whole", "--json")
    assert whole.returncode == 0, whole.stderr
    assert "train: step " in whole.stderr and "evaluate: done in" in whole.stderr
    run = tmp_path / "store" / "runs" / "release.train"
    first = shell.start("run", pipeline_file.name, "--json")
    wait_until(lambda: last_step(run) >= 25 or first.poll() is not None, "25 steps")
    first.kill()
    first.communicate()
    wait_until(lambda: not shell.alive(first), "its steps to end")
    assert last_step(run) < 120, "killed in the middle, else the test says nothing"
    last = shell.lmray("run", pipeline_file.name, "--json")
    assert last.returncode == 0, last.stderr
    assert one_json(last.stdout)["artifact"] == one_json(whole.stdout)["artifact"]
    kept = Artifacts(open_store(str(tmp_path / "store")))
    before = kept.stage_history("colours")
    worse = ("steps.train.job.train.seed=1", "steps.evaluate.gate=[eval.loss < production.eval.loss - 50]")
    refused = shell.lmray("run", pipeline_file.name, *worse, "--json")
    assert refused.returncode == 1 and "does not pass `eval.loss < production.eval.loss - 50`" in refused.stderr
    assert one_json(refused.stdout)["details"]["steps"]["promote"]["state"] == "waiting"
    assert kept.stage_history("colours") == before
