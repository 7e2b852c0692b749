"""The task contract."""

from __future__ import annotations

import pytest

from lmray.component_types import TASKS
from lmray.components.tasks.base import ScoredExample
from lmray.testing.contracts import EXAMPLE, check_task

NONSENSE = "\ufffd no"


def task_names(needs: str) -> list[str]:
    return [name for name in TASKS.names() if (task := TASKS.load(name)).needs == needs and not task.is_deferred]


@pytest.mark.parametrize("name", [*task_names("answers"), *task_names("choices")])
def test_scores_are_listed_metrics_and_rank_the_reference_first(name):
    check_task(TASKS.load(name)())


@pytest.mark.parametrize("name", task_names("answers"))
def test_reference_scores_one_and_nonsense_zero(name):
    task, scored = TASKS.load(name)().for_examples([EXAMPLE]), []
    for answer, value in ((EXAMPLE.completion, 1.0), (NONSENSE, 0.0), ("", 0.0)):
        scores = task.score(EXAMPLE, answer)
        scored.append(ScoredExample(EXAMPLE.completion, answer, scores, task.statistics(EXAMPLE, answer)))
        assert set(scores.values()) == {value} and task.aggregate(scored[-1:] * 3) == scores
    assert all(0.0 < one < 1.0 for one in task.aggregate(scored[:2]).values())


@pytest.mark.parametrize("name", task_names("choices"))
def test_most_likely_choice_is_scored(name):
    task = TASKS.load(name)().for_examples([EXAMPLE])
    assert task.choices(EXAMPLE) == (EXAMPLE.completion, "nonsense")
    for values, right in (([-1.0, -9.0], 1.0), ([-9.0, -1.0], 0.0)):
        scores = task.score_choices(EXAMPLE, values)
        assert set(scores.values()) == {right} and task.aggregate([ScoredExample("", "", scores)]) == scores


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
