"""The task contract."""

from __future__ import annotations

import pytest

from lmray.components import TASKS
from lmray.data.base import Example
from lmray.metrics.names import METRICS
from lmray.tasks.base import ScoredExample

EXAMPLE = Example(
    ({"role": "user", "content": "q"}, {"role": "assistant", "content": '{"a": 1}'}),
    "file:1",
    {"choices": ['{"a": 1}', "nonsense"]},
)
NONSENSE = "\ufffd nonsense"


def task_names(needs: str) -> list[str]:
    return [name for name in TASKS.names() if (task := TASKS.load(name)).needs == needs and not task.is_deferred]


@pytest.fixture(params=task_names("answers"))
def task(request):
    return TASKS.load(request.param)().for_examples([EXAMPLE])


@pytest.fixture(params=task_names("choices"))
def choosing(request):
    return TASKS.load(request.param)().for_examples([EXAMPLE])


def scored(task, answer: str) -> ScoredExample:
    return ScoredExample(EXAMPLE.completion, answer, task.score(EXAMPLE, answer), task.statistics(EXAMPLE, answer))


def test_reference_scores_one_and_nonsense_does_not(task):
    for answer, value in ((EXAMPLE.completion, 1.0), (NONSENSE, 0.0), ("", 0.0)):
        assert set(task.score(EXAMPLE, answer).values()) == {value}
        assert set(task.aggregate([scored(task, answer)] * 3).values()) == {value}


def test_half_correct_completions_score_in_between(task):
    value = task.aggregate([scored(task, EXAMPLE.completion), scored(task, NONSENSE)])
    assert all(0.0 < one < 1.0 for one in value.values())


def test_score_names_match_registered_metrics(task):
    names = task.score(EXAMPLE, "").keys()
    assert names and {f"eval.{name}" for name in names} <= METRICS.keys()
    assert task.aggregate([scored(task, "")]).keys() == names
    assert names <= set(task.metrics or [task.name])


def test_most_likely_choice_is_scored(choosing):
    assert choosing.choices(EXAMPLE) == (EXAMPLE.completion, "nonsense")
    for values, right in (([-1.0, -9.0], 1.0), ([-9.0, -1.0], 0.0)):
        scores = choosing.score_choices(EXAMPLE, values)
        assert set(scores.values()) == {right}
        assert {f"eval.{name}" for name in scores} <= METRICS.keys()
        assert choosing.aggregate([ScoredExample(EXAMPLE.completion, "", scores)]) == scores
        assert scores.keys() <= set(choosing.metrics or [choosing.name])


@pytest.mark.parametrize("name", TASKS.names())
def test_unneeded_methods_are_not_implemented(name):
    task = TASKS.load(name).model_construct()
    if task.needs != "model":
        with pytest.raises(NotImplementedError, match=name):
            task.run(None, None, batch_size=1)
    if task.needs != "answers":
        with pytest.raises(NotImplementedError, match=name):
            task.score(EXAMPLE, "")
    if task.needs != "choices":
        with pytest.raises(NotImplementedError, match=name):
            task.choices(EXAMPLE)
        with pytest.raises(NotImplementedError, match=name):
            task.score_choices(EXAMPLE, [])


@pytest.mark.parametrize("name", task_names("loss"))
def test_loss_is_token_weighted(name):
    few, many = ScoredExample("", "", {}, (3.0, 1)), ScoredExample("", "", {}, (9.0, 5))
    metrics = TASKS.load(name)().aggregate([few, many])
    assert metrics["loss"] == 2.0 and metrics.keys() == set(TASKS.load(name).metrics)
