"""LLM-as-a-judge: a model rates each completion by a rubric, or compares it with another in both orders.

Zheng et al. 2023, arXiv:2306.05685, sections 3.1 and 3.4. Differs from the paper in: ratings are from 1 to 5, the
prompts are our own, and the two orders are averaged, so that a win and a tie count 0.75 instead of a tie.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Self

from lmray.components.tasks._judge.config import JudgeConfig
from lmray.components.tasks.base import AddUp, ScoredExample, Task, average_present_scores
from lmray.data.base import Example
from lmray.data.chat.contents import list_images
from lmray.errors import DataError


class Judge(JudgeConfig, Task):
    """Model-judged `eval.judge_score`, or `eval.judge_win_rate` with `against`, over the completions with a verdict."""

    needs = "answers"
    is_deferred = True
    metrics = ("judge_score", "judge_win_rate", "judge_consistency", "judge_unparsed")

    @property
    def metric(self) -> str:
        return "judge_win_rate" if self.against else "judge_score"

    @property
    def needs_base(self) -> bool:
        return self.against == "base"

    def for_examples(self, examples: Sequence[Example]) -> Self:
        for example in examples:
            if list_images(example.prompt):
                hint = "use a task that compares with the reference answer, such as `f1`"
                raise DataError(example.where, "has an image, but the task `judge` takes only text", hint=hint)
        return self

    def aggregate_totals(self, scored: Sequence[ScoredExample], add_up: AddUp) -> dict[str, Any]:
        return average_present_scores(scored, self.metrics, add_up)
