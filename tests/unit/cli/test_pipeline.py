"""`lmray show`, `check`, `schema` and `run` on a pipeline."""

from __future__ import annotations

import json

import jsonschema
import pytest
import yaml

from lmray.cli.run import format_result
from lmray.context import Result


@pytest.fixture
def pipeline_file(train_file):
    path = train_file.with_name("pipeline.yaml")
    path.write_text(
        f"""
kind: pipeline
name: 公開
steps:
  train: {{job: {train_file.name}, changes: {{train.max_steps: 3}}}}
  promote: {{promote: {{artifact: "${{steps.train.artifact}}"}}}}
  again: {{job: {{extends: {train_file.name}, model: {{source: "artifact:${{steps.promote.artifact}}"}}}}}}
""",
        encoding="utf-8",
    )
    return path


def test_show_prints_graph_above_runnable_yaml(cli, pipeline_file):
    result = cli("show", pipeline_file)
    assert "#  1  train    train\n" in result.out and "# " in result.out.splitlines()[0]
    again = pipeline_file.with_name("again.yaml")
    again.write_text(result.out, encoding="utf-8")
    stored = json.loads(cli("show", again, "--json").out)
    assert stored == json.loads(cli("show", pipeline_file, "--json").out)
    assert stored == yaml.safe_load(result.out)


def test_check_covers_independent_steps(cli, pipeline_file):
    result = cli("check", pipeline_file)
    assert result.code == 0, result.err
    assert "\ntrain:\n  run        公開.train" in result.out and "steps      3 of 8 rows" in result.out
    assert "again: checked once" in result.out
    assert list(json.loads(cli("check", pipeline_file, "--json").out)["steps"]) == ["train"]
    wrong = cli("check", pipeline_file, "steps.train.job.data.train.0.source=nowhere.jsonl")
    assert wrong.code == 2 and "nowhere.jsonl" in wrong.err


def test_schema_accepts_job_files_with_changes_and_unnamed_jobs(cli, pipeline_file):
    schema = jsonschema.Draft202012Validator(json.loads(cli("schema", "pipeline").out))
    tree = yaml.safe_load(pipeline_file.read_text(encoding="utf-8"))
    assert [error.message for error in schema.iter_errors(tree)] == []
    tree["steps"]["train"]["chagnes"] = {}
    assert not schema.is_valid(tree)


def test_result_has_one_line_per_step():
    steps = {
        "train": {"state": "succeeded", "seconds": 61.0, "metrics": {"eval.loss": 1.25, "train.loss": 1.0}},
        "promote": {"state": "waiting", "seconds": 0.0, "metrics": {}},
    }
    lines = "\n".join(format_result(Result("failed", "/run", details={"steps": steps, "failed": ["train: why"]})))
    assert "failed    train: why" in lines
    assert "train    succeeded  1 min 01 s  eval.loss 1.25" in lines and "promote  waiting    -" in lines
