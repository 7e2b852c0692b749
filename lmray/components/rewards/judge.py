"""Reward from an LLM judge (RLAIF): its rating by a rubric, or its preference over the expected answer.

Lee et al. 2023, arXiv:2309.00267 (direct RLAIF). Differs from the paper in: the reward is the verdict that the judge
writes, not an expectation under its token probabilities.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, ClassVar

from pydantic import model_validator

from lmray.common.logs import get_logger
from lmray.components.rewards.base import Reward, RewardFn, RewardInput
from lmray.components.tasks._judge.config import JudgeConfig
from lmray.components.tasks._judge.prompts import JudgeItem
from lmray.store.metrics.counter import ProgressCounter

if TYPE_CHECKING:
    from lmray.components.tasks._judge.session import Judgment

MIN_WINDOW = 20
"""`max_unparsed` applies once a worker has judged this many completions, so that one small batch does not end a run."""
MAX_WINDOW = 200
"""`max_unparsed` applies to at most this many of a worker's latest completions."""
logger = get_logger(__name__)


class Judge(JudgeConfig, Reward):
    """The model-judged score from 0 to 1; every worker loads its own copy of a local judge."""

    reads_prompt_as_text: ClassVar[bool] = True

    @model_validator(mode="after")
    def _check_against(self):
        if self.against == "base":
            raise ValueError("a reward has no completion of the base model; hint: `against: reference`, or remove it")
        return self

    def check(self, *, storage: str | None) -> None:
        from lmray.components.tasks._judge.plan import check_judge

        check_judge(self, storage)

    def needs_expected(self) -> bool:
        return self.against == "reference"

    def make_scorer(self, *, storage: str | None, device: str) -> RewardFn:
        from lmray.components.tasks._judge.session import JudgeSession, Judgment, check_failures, describe_failures

        session = JudgeSession(self, storage=storage, device=device)
        window = deque[Judgment](maxlen=MAX_WINDOW)

        def score(completions: Sequence[RewardInput]) -> list[float]:
            opponents = [item.example.completion if self.against else None for item in completions]
            pairs = zip(completions, opponents, strict=True)
            judgments = session.judge([JudgeItem(item.conversation, item.final_answer, other) for item, other in pairs])
            window.extend(judgments)
            if len(window) >= MIN_WINDOW:
                check_failures(self, max(judgments, list(window), key=len))
            if failures := describe_failures(judgments):
                logger.warning(f"judge: {failures}. They get the mean reward of their prompt's other completions")
            return _impute(judgments)

        weakref.finalize(score, session.close)
        return score

    def score_new_rows(self, rows: Sequence[RewardInput], *, storage: str | None, folder: Path) -> list[float | str]:
        from lmray.components.tasks._judge.session import REPLIES, JudgeSession, check_failures

        items = []
        for row in rows:  # a new row's last turn is the completion itself, not a reference
            example = replace(row.example, messages=(*row.example.prompt, {"role": "assistant", "content": ""}))
            passage = row.example.columns.get("passage")
            items.append(JudgeItem(example, row.final_answer, passage=passage if isinstance(passage, str) else None))
        session = JudgeSession(self, storage=storage, device="cpu", cache=folder / REPLIES)
        with closing(session), ProgressCounter("judge", None, unit="rows") as counter:
            judgments = session.judge(items, lambda done, total: counter.update(done))
        check_failures(self, judgments, kept="the teacher's completions are kept")
        return [item.describe_failure() if item.score is None else item.score for item in judgments]


def _impute(judgments: Sequence[Judgment]) -> list[float]:
    """A missing score becomes the mean of its prompt's scores, which gives it no advantage; if the prompt has none, the
    mean of all, or else the middle of the scale."""
    by_prompt = dict[str, list[float]]()
    for judgment in judgments:
        if judgment.score is not None:
            by_prompt.setdefault(judgment.where, []).append(judgment.score)
    overall = [score for scores in by_prompt.values() for score in scores] or [0.5]
    return [fmean(by_prompt.get(item.where, overall)) if item.score is None else item.score for item in judgments]
