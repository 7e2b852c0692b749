"""Gates on the shares of answers, and on a step that an earlier release has scored. The jobs are fakes."""

import re

import pytest

from lmray.pipeline.rescoring import can_score_again
from tests.unit.pipeline.conftest import EVALUATE, PROMOTE, TRAIN


@pytest.fixture
def release(make):
    def make_release(gate, rate=0.1, **more):
        train = {"job": TRAIN | {"train": {"learning_rate": rate}}}
        return make({"train": train, "evaluate": {"job": EVALUATE, "gate": gate}, **more})

    return make_release


def run_as_earlier_release(fake, job):
    shares = fake.shares
    fake.shares = {}
    assert fake(job).status == "succeeded"
    fake.shares = shares


def test_an_evaluation_can_measure_the_shares_of_a_training_step_again(make):
    job = make({"train": {"job": TRAIN | {"evaluate": {"tasks": ["json_match"]}}}}).steps["train"].job
    assert can_score_again(job, "eval.cut_off") and can_score_again(job, "eval.no_json")
    assert not can_score_again(job, "eval.no_label")


@pytest.mark.parametrize("gate", ["eval.cut_off <= 0.1", "eval.exact_match >= 0.5"])
def test_a_new_gate_on_earlier_scores_fails_until_the_hint_is_followed(fake, release, gate):
    run_as_earlier_release(fake, release([]))
    assert fake(release(["eval.loss <= 1"])).status == "already-done"
    assert any("scored under other rules" in message for message in fake.messages)

    (failure,) = fake(release([gate])).details["failed"]
    ((field, value),) = re.findall(r"`(steps\.\S+)=(\d+)`", failure)
    assert fake(release([gate]).changed({field: int(value)})).status == "succeeded"
    assert fake.ran == ["evaluate"]
    assert not any("other rules" in message for message in fake.messages)


def test_both_versions_are_scored_again_if_the_step_has_earlier_scores(fake, release):
    run_as_earlier_release(fake, release([], 0.2, promote=PROMOTE))
    run_as_earlier_release(fake, release([]))

    fake.score = 0.25
    result = fake(release(["eval.exact_match >= production.eval.exact_match"]))
    (verdict,) = result.details["steps"]["evaluate"]["gate"]
    assert fake.ran == ["production", "candidate"]
    assert (verdict["value"], verdict["bound"], verdict["passed"]) == (0.25, 0.5, False)
