"""Gates compare only with the current production version, and only on the same rows. The jobs are fakes."""

import json
from itertools import count

import pytest

from lmray.errors import CapacityError
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store, run_folder
from tests.unit.pipeline.conftest import EVALUATE, PROMOTE, TRAIN

GATE = ["eval.exact_match >= production.eval.exact_match"]


@pytest.fixture
def release(fake, make):
    """Makes the pipeline of a second version; the first is in production, with a score of 0.5."""

    def make_release(rate=0.1, gate=GATE, **more):
        train = {"job": TRAIN | {"train": {"learning_rate": rate}}}
        return make({"train": train, "evaluate": {"job": EVALUATE, "gate": gate}, "promote": PROMOTE, **more})

    assert fake(make_release(0.2)).status == "succeeded"
    return make_release


@pytest.fixture
def promote_better(fake, tmp_path):
    def promote():
        artifacts = Artifacts(open_store(str(tmp_path / "store")))
        version = artifacts.register("colours", tmp_path / "adapter", base={"source": "x"}, run_key="a colleague's")
        artifacts.promote(version.ref, "production")
        fake.production_score = 0.9

    return promote


def test_production_is_scored_again_on_new_rows_once(fake, release, stages):
    before = stages()
    fake.rows = "easier rows"
    fake.score = 0.6
    fake.production_score = 0.9
    (verdict,) = fake(release()).details["steps"]["evaluate"]["gate"]
    assert (verdict["passed"], verdict["bound"], fake.ran) == (False, 0.9, ["train", "evaluate", "production"])
    assert fake(release()).status == "failed" and fake.ran == [] and stages() == before


def test_scores_over_other_tokens_are_refused_until_the_gate_is_removed(fake, release):
    numbers = count()
    for step in ("evaluate", "production", "candidate"):
        fake.before[step] = lambda: setattr(fake, "rows", str(next(numbers)))
    fake.score = 1.0
    assert "tokenizer" in fake(release()).details["failed"][0]
    assert fake(release(gate=[])).status == "succeeded" and fake.ran == []


def test_a_failure_to_score_production_fails_only_the_gate(fake, release):
    def fail():
        raise CapacityError("the model", "does not fit")

    fake.rows = "new rows"
    fake.before["production"] = fail
    assert "does not fit" in fake(release()).details["failed"][0]
    fake.before.clear()
    assert fake(release()).status == "succeeded" and fake.ran == ["production"]


def test_a_version_that_was_promoted_after_the_gate_is_not_replaced(fake, release, promote_better):
    job = release(slow={"job": EVALUATE, "after": ["evaluate"]}, promote=PROMOTE | {"after": ["slow"]})
    fake.before["slow"] = promote_better
    assert fake(job).details["steps"]["promote"]["state"] == "failed"
    (verdict,) = fake(job).details["steps"]["evaluate"]["gate"]
    assert (verdict["passed"], verdict["bound"], fake.ran) == (False, 0.9, ["production"])


def test_a_stage_that_moves_during_its_evaluation_is_evaluated_again(fake, release, make, stages, tmp_path):
    artifacts = Artifacts(open_store(str(tmp_path / "store")))

    def stage(key):
        artifacts.promote(artifacts.register("colours", tmp_path / "adapter", base={}, run_key=key).ref, "staging")

    stage("checked")
    before = stages()["production"]
    evaluation = EVALUATE | {"targets": [{"label": "tuned", "adapter": "colours@staging"}]}
    job = make({"evaluate": {"job": evaluation, "gate": GATE}, "promote": {"promote": {"artifact": "colours@staging"}}})
    fake.before["evaluate"] = lambda: stage("unchecked")
    assert fake(job).status == "failed" and stages()["production"] == before
    assert fake(job).status == "succeeded" and fake.ran == ["evaluate"]


def test_a_finished_pipeline_stays_done_when_production_moves(fake, release, promote_better):
    fake(release())
    promote_better()
    assert fake(release()).status == "already-done"


def test_a_gate_that_an_earlier_release_passed_is_checked_again(fake, release):
    assert fake(release(), stop=lambda: "evaluate" in fake.ran).status == "stopped"
    path = run_folder(release()) / "steps" / "evaluate.json"
    record = json.loads(path.read_text())
    del record["digests"], record["version"], record["verdicts"][0]["digest"], record["verdicts"][0]["problem"]
    path.write_text(json.dumps(record))

    fake.production_score = 0.9
    assert fake(release()).status == "failed" and fake.ran == ["production", "candidate"]
