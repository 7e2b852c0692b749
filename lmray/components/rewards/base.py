"""Base class of rewards, which score completions; higher is better. Online methods use a weighted sum of rewards."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any, ClassVar

from pydantic import Field

from lmray.config import ComponentConfig
from lmray.data.base import Example
from lmray.data.chat.contents import list_images
from lmray.data.reasoning import ReasoningMarkers, split_reasoning
from lmray.errors import DataError


@dataclass(frozen=True)
class RewardInput:
    """A completion to score, with its example."""

    example: Example
    """The prompt and the dataset's expected answer."""
    text: str
    """The full completion, including reasoning content. Of an episode: its last turn."""
    num_tokens: int
    """The completion's length in tokens."""
    token_ids: tuple[int, ...] = ()
    open_markers: ReasoningMarkers | None = None
    """The reasoning block that the prompt left open."""
    messages: tuple[dict[str, Any], ...] = ()
    """Of an episode: all messages after the prompt, with tool calls and their results."""

    @property
    def conversation(self) -> Example:
        """`example`, whose prompt goes on with all messages of an episode before its last turn."""
        turns = [index for index, message in enumerate(self.messages) if message["role"] == "assistant"]
        if len(turns) < 2:
            return self.example
        messages = (*self.example.prompt, *self.messages[: turns[-1]], self.example.messages[-1])
        return replace(self.example, messages=messages)

    @property
    def final_answer(self) -> str:
        """The completion without its reasoning content."""
        return split_reasoning(self.text, opened=self.open_markers)[1]


RewardFn = Callable[[Sequence[RewardInput]], Sequence[float]]
"""Maps completions to their rewards, in order; NaN where the reward does not apply. Raises LmrayError if they cannot be
scored."""


def score_in_batches(score: RewardFn, size: int) -> RewardFn:
    """Wraps `score` so that it receives at most `size` completions per call."""
    return lambda items: [value for start in range(0, len(items), size) for value in score(items[start : start + size])]


class Reward(ComponentConfig):
    """Base class of rewards. Stateless rewards implement `score`; others override `make_scorer`."""

    weight: Annotated[float, Field(allow_inf_nan=False)] = 1.0
    """Weight of this reward in the sum of all rewards; 0 ignores it, and a negative weight makes it a penalty."""
    reads_prompt_as_text: ClassVar[bool] = False
    """Whether it judges a completion by the prompt's text, and so would miss an image."""

    def check(self, *, storage: str | None) -> None:
        """Raises ConfigError, ArtifactError or DataError for a missing requirement, before any model is loaded."""

    def needs_expected(self) -> bool:
        """True if it compares with the dataset's expected answer."""
        return False

    def check_examples(self, examples: Iterable[Example]) -> None:
        """Raises DataError for a row without the expected answer that this reward compares with, or with an image that
        it would miss."""
        needs_expected = self.needs_expected()
        if not needs_expected and not self.reads_prompt_as_text:
            return
        for example in examples:
            if self.reads_prompt_as_text and list_images(example.prompt):
                hint = "use a reward that compares with the expected answer, such as `exact_match`, or `python`"
                raise DataError(example.where, f"has an image, but the reward `{self.name}` takes only text", hint=hint)
            if needs_expected and example.accepted is None and not example.completion.strip():
                hint = "map its column, like `mapping: {prompt: prompt, completion: answer}`, or remove the row"
                columns = ", ".join(example.columns)
                problem = f"has no expected answer for the reward `{self.name}`; its columns: {columns}"
                raise DataError(example.where, problem, hint=hint)

    def dry_run(self, example: Example) -> None:
        """For `lmray check`: scores one completion, if that is cheap and can fail. Scoring errors propagate."""

    def make_scorer(self, *, storage: str | None, device: str) -> RewardFn:
        """Creates the scoring function; called once per worker."""
        return lambda completions: [self.score(completion) for completion in completions]

    def score_new_rows(self, rows: Sequence[RewardInput], *, storage: str | None, folder: Path) -> list[float | str]:
        """As a filter of synthetic data: each row's reward, or the reason why it has none. `folder` is the run's."""
        scores = self.make_scorer(storage=storage, device="cpu")(rows)
        return [0.0 if math.isnan(score) else score for score in scores]  # it adds nothing to the row's sum

    def reads_environment(self) -> bool:
        """True if it scores an episode by `score_episode`, while the environment is open."""
        return False

    def score_episode(self, completion: RewardInput, environment: Any) -> Any:
        """The reward of one episode or None, or an awaitable of that."""
        raise NotImplementedError(f"{self.name} does not read environments")

    def score(self, completion: RewardInput) -> float:
        """The reward of one completion; higher is better."""
        raise NotImplementedError(f"{self.name} implements neither `score` nor `make_scorer`")
