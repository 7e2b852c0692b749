"""Base class of rewards, which score completions; higher is better. Online methods use a weighted sum of rewards."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any, ClassVar, Self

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
    """The full completion, including reasoning content. For an episode with tools, this is the last turn."""
    num_tokens: int
    """The completion's length in tokens."""
    token_ids: tuple[int, ...] = ()
    open_markers: ReasoningMarkers | None = None
    """The markers of the reasoning block, such as `<think>`, that the prompt left open. `text` then begins inside the
    block. None if the prompt left no block open."""
    messages: tuple[dict[str, Any], ...] = ()
    """For an episode with tools, all messages after the prompt, including the tool calls and their results."""

    @property
    def conversation(self) -> Example:
        """The example as the model saw it before its last turn.

        For an episode of several turns, the earlier turns and the tool results are appended to the prompt. The last
        message is still the dataset's expected answer. For a single turn, this is `example` itself.
        """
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
    """Whether the reward reads the prompt as text only, and so would miss an image in the prompt."""

    def check(self, *, storage: str | None) -> None:
        """Raises ConfigError, ArtifactError or DataError for a missing requirement, before any model is loaded."""

    def needs_expected(self) -> bool:
        """Whether the reward compares a completion with the dataset's expected answer."""
        return False

    def check_examples(self, examples: Iterable[Example]) -> None:
        """Checks that the reward can score completions for all `examples`.

        Raises:
            DataError: An example lacks the expected answer that the reward needs, or has an image that the reward would
                miss.
        """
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

    def for_examples(self, examples: Sequence[Example]) -> Self:
        """Returns the reward with the settings that depend on `examples`, such as the notation of numbers."""
        return self

    def dry_run(self, example: Example) -> None:
        """Scores one completion for `lmray check`, and lets any error propagate. The default does nothing. Override it
        if scoring is cheap and can fail."""

    def make_scorer(self, *, storage: str | None, device: str) -> RewardFn:
        """Creates the function that maps a sequence of `RewardInput`s to their rewards. Called once per worker."""
        return lambda completions: [self.score(completion) for completion in completions]

    def score_new_rows(self, rows: Sequence[RewardInput], *, storage: str | None, folder: Path) -> list[float | str]:
        """Scores generated rows, when the reward is used as a filter of synthetic data.

        Args:
            rows: The generated rows.
            storage: The location of the job's store.
            folder: The run's folder.

        Returns:
            For each row, its reward, or a text that says why the row has no reward.
        """
        fitted = self.for_examples([row.example for row in rows])
        scores = fitted.make_scorer(storage=storage, device="cpu")(rows)
        return [0.0 if math.isnan(score) else score for score in scores]  # NaN adds nothing to the row's sum

    def reads_environment(self) -> bool:
        """Whether the reward needs an episode's environment. If so, `score_episode` scores each episode while its
        environment is still open."""
        return False

    def score_episode(self, completion: RewardInput, environment: object) -> float | Awaitable[float | None] | None:
        """Returns the reward of one episode, or None if the reward does not apply. The method may be `async`."""
        raise NotImplementedError(f"{self.name} does not read environments")

    def score(self, completion: RewardInput) -> float:
        """The reward of one completion; higher is better."""
        raise NotImplementedError(f"{self.name} implements neither `score` nor `make_scorer`")
