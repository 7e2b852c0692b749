"""New examples like the seed ones.

Wang et al., "Self-Instruct", arXiv 2212.10560. Differs from the paper in: one round, so the teacher sees only seed
examples; prompt and completion are written together; among new rows only equal prompts are dropped, not similar ones.
"""

from __future__ import annotations

import random
from typing import Annotated, ClassVar

from pydantic import Field

from lmray.components.recipes._pairs import PairRecipe, format_pair, parse_pairs
from lmray.components.recipes.base import Candidate, RecipeInput, TeacherRequest, find_user_text, list_parents
from lmray.data.base import Example

PROMPT = """Here are examples of a task.

{examples}

Write one new example of the same task, on another subject. Use exactly this form:
Question: ...
Answer: ..."""


class SelfInstruct(PairRecipe):
    """Shows random rows of `data.train` that have the same system message, and asks for a new one."""

    num_prompts: Annotated[int, Field(ge=1)] = 100
    """Prompts for the teacher. The rows take turns as the first example."""
    num_examples: Annotated[int, Field(ge=1)] = 3
    """Rows shown in each prompt. All of them are parents of the new row."""
    prompt: str = PROMPT
    """The teacher's prompt; `{examples}` stands for the rows. It must ask for one or more pairs, as lines that start
    with `Question:` and `Answer:`, or as JSON objects with `question` and `answer`."""
    placeholders: ClassVar[tuple[str, ...]] = ("examples",)
    needs_examples: ClassVar[bool] = True

    def make_requests(self, data: RecipeInput) -> list[TeacherRequest]:
        seeds = data.select(data.examples, _find_reason)
        generator = random.Random(data.random_seed)
        generator.shuffle(seeds)
        by_system = dict[str, list[Example]]()
        requests = list[TeacherRequest]()
        for seed in seeds:
            by_system.setdefault(_get_system(seed), []).append(seed)
        for index in range(self.num_prompts if seeds else 0):
            first = seeds[index % len(seeds)]
            alike = by_system[_get_system(first)]
            others = [seed for seed in generator.sample(alike, min(len(alike), self.num_examples)) if seed is not first]
            shown = [first, *others][: self.num_examples]
            text = "\n\n".join(format_pair(find_user_text(seed.prompt), seed.completion) for seed in shown)
            parents = tuple(dict.fromkeys(parent for seed in shown for parent in list_parents(seed)))
            requests.append(TeacherRequest(self.make_prompt(first.where, examples=text), parents, first))
        return requests

    def parse(self, request: TeacherRequest, text: str) -> list[Candidate]:
        assert request.seed is not None
        return parse_pairs(text, prefix=request.seed.messages[:-2])


def _find_reason(example: Example) -> str | None:
    if example.has_tools:
        return "has tools"
    return None if [turn["role"] for turn in example.prompt] in (["user"], ["system", "user"]) else "several turns"


def _get_system(example: Example) -> str:
    return "".join(turn["content"] for turn in example.messages[:-2])
