"""Which moves of a stage repeat a step, with fake jobs."""

from __future__ import annotations

import json

import pytest

from lmray.job import TrainArgs, load
from lmray.job.inputs import list_inputs
from lmray.pipeline.resolve import step_job
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store, run_folder
from tests.support.defaults import changed_default
from tests.unit.pipeline.conftest import EVALUATE, PROMOTE, TRAIN


@pytest.fixture
def artifacts(tmp_path):
    return Artifacts(open_store(str(tmp_path / "store")))


@pytest.fixture
def release(artifacts, tmp_path):
    """Promotes a new version of an artifact, as a person would."""

    def promote(name: str, content: str) -> str:
        folder = tmp_path / content
        folder.mkdir()
        (folder / "adapter_config.json").write_text(json.dumps(content), encoding="utf-8")
        return artifacts.promote(artifacts.register(name, folder, base={"source": "x"}).ref, "production").ref

    return promote


def make_steps(base: str, data: str = "pypi:x==1"):
    training = {**TRAIN, "model": {"source": base}, "data": {"train": [{"source": data}]}}
    return {"train": {"job": training}, "evaluate": {"job": EVALUATE}, "promote": PROMOTE}


@pytest.mark.parametrize("is_of_earlier_release", [False, True])
@pytest.mark.parametrize("base", ["artifact:colours@production", "artifact:colours"])
def test_the_pipelines_own_model_is_no_change(fake, make, release, base, is_of_earlier_release):
    release("colours", "first")
    job = make(make_steps(base))
    fake(job)
    if is_of_earlier_release:
        write_former_records(job)
    assert (fake(job).status, fake.ran) == ("already-done", [])

    release("colours", "second")
    assert fake(job).status == "succeeded" and fake.ran[0] == "train"
    assert any(base in message for message in fake.messages)


def write_former_records(job) -> None:
    """Rewrites the records as the releases before 0.5.0 wrote them."""
    for name in job.steps:
        path = run_folder(job) / "steps" / f"{name}.json"
        fields = json.loads(path.read_bytes())
        del fields["format"], fields["written"], fields["needs"], fields["inputs"]
        path.write_text(json.dumps(fields | {"key": f"opaque-{name}"}), encoding="utf-8")


def test_a_finished_pipeline_stays_finished_after_a_default_has_changed(fake, make):
    steps = make_steps("smollm2-135m")
    fake(make(steps))
    with changed_default(TrainArgs, "learning_rate", 0.5):
        assert (fake(make(steps)).status, fake.ran) == ("already-done", [])
        assert load(run_folder(make(steps)) / "job.yaml").steps["train"].job.train.learning_rate == 2e-4
        written = make(steps).changed({"steps.train.job.train.learning_rate": 0.5})
        assert fake(written).status == "succeeded" and fake.ran[0] == "train"

    assert fake(make(steps)).status == "succeeded" and fake.ran[0] == "train"  # the written value was removed


def test_an_interrupted_pipeline_finishes_before_it_takes_a_moved_stage(fake, make, release):
    release("domain", "first")
    job = make(make_steps("artifact:domain@production"))
    assert fake(job, stop=lambda: "train" in fake.ran).status == "stopped"

    release("domain", "second")
    assert (fake(job).status, fake.ran) == ("succeeded", ["evaluate"])
    assert (fake(job).status, fake.ran) == ("succeeded", ["train", "evaluate"])


def test_a_promotion_does_not_follow_a_name_past_its_gate(fake, make, release):
    job = make({"train": {"job": TRAIN, "gate": ["train.loss < 2"]}, "promote": {"promote": {"artifact": "colours"}}})
    gated = fake(job).artifact
    release("colours", "ungated")
    result = fake(job)
    assert (result.status, result.artifact) == ("already-done", gated)


def test_the_name_of_a_judge_on_a_server_is_not_looked_up(fake, make):
    judge = {"name": "judge", "model": "gpt-4.1", "server": {"url": "http://127.0.0.1:9/v1"}}
    job = make({"train": {"job": TRAIN}, "evaluate": {"job": {**EVALUATE, "evaluate": {"tasks": [judge]}}}})
    assert "gpt-4.1" not in [one.source for one in list_inputs(step_job(job, "evaluate"))]
    assert fake(job).status == "succeeded"


def test_an_unreadable_input_fails_the_pipeline_and_repeats_nothing(fake, make, tmp_path):
    rows = tmp_path / "rows.jsonl"
    rows.write_text("{}", encoding="utf-8")
    job = make(make_steps("smollm2-135m", str(rows)))
    fake(job)

    rows.unlink()
    (failure,) = fake(job).details["failed"]
    assert "rows.jsonl" in failure and fake.ran == []
    rows.write_text("{}", encoding="utf-8")
    assert fake(job).status == "already-done"
