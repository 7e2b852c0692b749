"""Pipeline files: steps that name other files, references, and all problems reported at once."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from lmray.config import Document, decode, dump
from lmray.errors import ConfigError
from lmray.job import PipelineJob, Step, load
from lmray.job.gate import Gate
from lmray.job.graph import find_dependencies, sort_into_levels

TRAIN = """
kind: train
name: any
model: {source: smollm2-135m}
data: {train: [{source: rows.jsonl}], eval: {split: 0.1}}
output: {artifact: colours}
"""
EVALUATE = """
kind: evaluate
name: any
model: {source: smollm2-135m}
data: {train: [{source: rows.jsonl}], eval: {split: 0.1}}
targets: [{label: tuned, adapter: "${steps.train.artifact}"}]
evaluate: {tasks: [exact_match]}
"""


@pytest.fixture
def written(tmp_path):
    """Writes a pipeline of those steps beside the files of its jobs."""
    (tmp_path / "jobs").mkdir()
    (tmp_path / "jobs" / "train.yaml").write_text(TRAIN, encoding="utf-8")
    (tmp_path / "jobs" / "evaluate.yaml").write_text(EVALUATE, encoding="utf-8")

    def write(steps: str, name: str = "pipeline.yaml") -> Path:
        path = tmp_path / name
        path.write_text(f"kind: pipeline\nname: release\nsteps:\n{steps}", encoding="utf-8")
        return path

    return write


def problems(path: Path) -> dict[str, str]:
    """What loading `path` finds wrong, by place."""
    with pytest.raises(ConfigError) as caught:
        load(path)
    assert all(one.where.startswith(str(path.parent)) for one in caught.value.problems)
    return {one.where.partition(": ")[2]: f"{one.found}; {one.allowed}; {one.hint}" for one in caught.value.problems}


def test_a_step_names_a_job_file_and_changes_it(written, tmp_path):
    (tmp_path / "jobs" / "rows.jsonl").touch()
    path = written(
        "  train: {job: jobs/train.yaml, changes: {train.max_steps: 3, adapter.r: 2, data.train.0.weight: 2}}"
    )
    job = load(path, "steps.train.job.train.seed=5")
    train: Any = job.steps["train"].job
    assert (train.train.max_steps, train.adapter.r, train.data.train[0].weight, train.train.seed) == (3, 2, 2.0, 5)
    assert train.name == "release.train"
    assert Path(train.data.train[0].source) == tmp_path / "jobs" / "rows.jsonl"
    assert decode(PipelineJob, Document("dumped", dump(job))) == job
    renamed = job.changed({"name": "other"})
    assert renamed.steps["train"].job.name == "other.train"
    made = PipelineJob(name="made", steps={"train": Step(job=train)})
    assert made.steps["train"].job.name == "made.train"


def test_a_pipeline_extends_another_and_changes_its_steps(written):
    written(
        "  train: {job: jobs/train.yaml, changes: {adapter.r: 2}}\n  evaluate: {job: jobs/evaluate.yaml}", "base.yaml"
    )
    path = written("  train: {changes: {train.max_steps: 3}}")
    path.write_text(f"extends: base.yaml\n{path.read_text(encoding='utf-8')}", encoding="utf-8")
    train: Any = load(path).steps["train"].job
    assert (train.train.max_steps, train.adapter.r) == (3, 2)


def test_all_problems_are_reported_at_once(written):
    found = problems(
        written("""
  train: {job: jobs/train.yaml, changes: {train.learning_rat: 1}}
  kept: {job: jobs/train.yaml, changes: {output: null}}
  evaluate:
    job: jobs/evaluate.yaml
    gate: [eval.exact_match >= production.eval.exact_match, eval.rougeL > 0.1, eval.exact_match = 1]
    after: [trian]
  gone: {promote: {artifact: "${steps.tain.artifact}"}}
  wrong: {promote: {artifact: "${steps.evaluate.artifact}"}}
  none: {promote: {artifact: "${steps.kept.artifact}"}}
  odd: {promote: {artifact: "${env.HOME}"}}
  served: {job: {kind: serve}}
  idle: {after: [train]}
  both: {promote: {artifact: x}, export: {artifact: x}}
  judged: {promote: {artifact: x}, gate: [eval.loss < 1]}
""")
    )
    assert "did you mean `learning_rate`" in found["steps.train.job.train.learning_rat"]
    assert "does not report `eval.rougeL`" in found["steps.evaluate.gate.1"]
    assert "not a comparison" in found["steps.evaluate.gate.2"]
    assert "there is no step `trian`" in found["steps.evaluate.after.0"]
    assert "did you mean `train`" in found["steps.gone.promote.artifact"]
    assert "has no output `artifact`; ${steps.evaluate.run}" in found["steps.wrong.promote.artifact"]
    assert "`kept` registers no artifact" in found["steps.none.promote.artifact"]
    assert "not a valid reference" in found["steps.odd.promote.artifact"]
    assert "kind `serve`, which cannot be a step" in found["steps.served.job"]
    assert "has nothing to do" in found["steps.idle"]
    assert "has `promote` and `export`" in found["steps.both"]
    assert "no metrics" in found["steps.judged"]
    assert len(found) == 12


def test_an_override_cannot_name_a_job_file(written):
    with pytest.raises(ConfigError, match=r"`other\.yaml` is a file.*\n.*\n.*steps\.train\.job\.train\.max_steps=20"):
        load(written("  train: {job: {kind: train}}\n"), "steps.train.job=other.yaml")


def test_a_dependency_cycle_is_refused(written):
    found = problems(written("  a: {promote: {artifact: x}, after: [b]}\n  b: {promote: {artifact: x}, after: [a]}"))
    assert found == {"steps.a": "has a dependency cycle: a -> b -> a; None; remove one reference or `after`"}


def test_invalid_steps_are_reported_with_their_line(written, tmp_path):
    path = written("  train: {job: jobs/train.yaml}\n  train: {job: jobs/train.yaml}")
    with pytest.raises(ConfigError, match="`train` is given twice"):
        load(path)
    with pytest.raises(ConfigError, match="names a file that does not exist"):
        load(written("  train: {job: nowhere.yaml}"))
    with pytest.raises(ConfigError, match="leads back to this file"):
        load(written("  train: {job: pipeline.yaml}"))
    with pytest.raises(ConfigError, match="write a reference in quotes"):
        load(written("  a: {promote: {artifact: ${steps.train.artifact}}}"))
    with pytest.raises(ConfigError, match="the step has no `job`"):
        load(written("  a: {promote: {artifact: x}, changes: {stage: staging}}"))
    with pytest.raises(ConfigError, match="not a mapping"):
        load(written("  a: {job: jobs/train.yaml, changes: [1]}"))
    assert "steps" in problems(written("  {}"))
    assert "its `storage`" in str(problems(written("  a: {job: jobs/train.yaml, changes: {storage: elsewhere}}")))


def test_a_gate_on_production_needs_an_artifact(written):
    gate = "gate: [eval.exact_match > production.eval.exact_match]"
    found = problems(written(f"  evaluate: {{job: jobs/evaluate.yaml, changes: {{targets: [{{label: a}}]}}, {gate}}}"))
    assert "no artifact" in found["steps.evaluate.gate.0"]


def test_gates_of_a_job_with_the_default_method_are_checked(written):
    assert load(written("  train: {job: jobs/train.yaml, gate: [eval.loss < 1]}"))
    step = "  train: {job: jobs/train.yaml, changes: {evaluate.tasks: []}, gate: [eval.accuracy >= 0.9]}"
    found = problems(written(step))
    assert "does not report `eval.accuracy`" in found["steps.train.gate.0"]


def test_a_federation_step_is_gated_and_promoted(written, tmp_path):
    (tmp_path / "jobs" / "rows.jsonl").touch()
    sites = "sites: [{name: north}, {name: south}]"
    text = f"kind: federate\nname: any\njob: {{extends: train.yaml, evaluate: {{tasks: [exact_match]}}}}\n{sites}\n"
    (tmp_path / "jobs" / "federate.yaml").write_text(text, encoding="utf-8")
    gates = "gate: [eval.exact_match > production.eval.exact_match, federate.bytes < 1e9]"
    steps = f"  all: {{job: jobs/federate.yaml, {gates}}}\n  use: {{promote: {{artifact: '${{steps.all.artifact}}'}}}}"
    assert sort_into_levels(dump(load(written(steps)))["steps"]) == [["all"], ["use"]]
    wrong = problems(written(steps.replace("exact_match >", "accuracy >")))
    assert "does not report `eval.accuracy`" in wrong["steps.all.gate.0"]


@pytest.mark.parametrize(
    ("text", "value", "held", "passes"),
    [
        ("eval.loss <= 1.2", 1.2, 0.0, True),
        ("eval.loss<1.2", 1.2, 0.0, False),
        ("eval.loss > -1e-3", 0.0, 0.0, True),
        ("eval.exact_match >= production.eval.exact_match", 0.5, 0.5, True),
        ("eval.exact_match >= production.eval.exact_match + 0.01", 0.5, 0.5, False),
        ("eval.exact_match >= production.eval.exact_match - .01", 0.495, 0.5, True),
        ("eval.loss <= 1.2", float("nan"), 0.0, False),
    ],
)
def test_a_gate_compares(text, value, held, passes):
    assert Gate.parse(text).passes(value, held) is passes


@pytest.mark.parametrize("text", ["", "eval.loss", "1 < 2", "eval.loss < eval.loss", "eval.loss < 1 + 1", "f() < 1"])
def test_an_invalid_gate_is_refused(text):
    with pytest.raises(ValueError, match="not a comparison"):
        Gate.parse(text)


def test_a_promotion_that_a_gate_needs_comes_before_it():
    steps: dict[str, Any] = {
        "promote": {"promote": {"artifact": "x"}},
        "check": {"job": {"kind": "evaluate"}, "gate": ["eval.loss < 1"], "after": ["promote"]},
        "other": {"job": {"kind": "evaluate"}, "gate": ["eval.loss < 1"]},
    }
    assert find_dependencies(steps) == {"promote": ("other",), "check": ("promote",), "other": ()}
    assert sort_into_levels(steps) == [["other"], ["promote"], ["check"]]


def test_remote_code_is_refused_for_gguf_before_any_step_runs(written):
    path = written("  ship: {export: {artifact: tuned, format: gguf, trust_remote_code: true}}")
    assert "format: hf" in problems(path)["steps.ship.export"]
