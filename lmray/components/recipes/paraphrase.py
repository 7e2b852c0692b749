"""Paraphrases: other wordings of a prompt, with the same completion.

Allen-Zhu and Li, "Physics of Language Models: Part 3.1", arXiv 2309.14316, find that what is trained in one wording is
hard to retrieve in another. Differs from the paper in: rewords the prompts of fine-tuning, not pre-training text.
"""

from __future__ import annotations

from typing import ClassVar

from lmray.components.recipes.base import (
    Candidate,
    Recipe,
    RecipeInput,
    TeacherRequest,
    find_user_text,
    list_parents,
    replace_user_text,
)

PROMPT = """Rewrite this message in other words. Keep its meaning, language, names and numbers.

Message: "{prompt}\""""
LABEL = "Rewritten message:"
"""Starts each demonstrated reply. A small teacher that has written it rewords the message instead of answering it."""
DEMONSTRATIONS = (
    ("How do I reset my password?", f'{LABEL} "What are the steps to get a new password?"'),
    ("Convert 12 miles to kilometers.", f'{LABEL} "How many kilometers are 12 miles?"'),
    ("My order from May 3 still has not arrived.", f'{LABEL} "I am still waiting for what I ordered on May 3."'),
    ("Find the average of 4, 9 and 20.", f'{LABEL} "Given the numbers 4, 9 and 20, work out their mean."'),
)


class Paraphrase(Recipe):
    """Rewords the last user turn of each row of `data.train`; every completion of the teacher is one wording."""

    prompt: str = PROMPT
    """The teacher's prompt. `{prompt}` stands for the user turn, `{completion}` for the row's completion."""
    placeholders: ClassVar[tuple[str, ...]] = ("prompt", "completion")
    demonstrations: ClassVar[tuple[tuple[str, str], ...]] = DEMONSTRATIONS
    needs_examples: ClassVar[bool] = True

    def make_requests(self, data: RecipeInput) -> list[TeacherRequest]:
        return [
            TeacherRequest(
                self.make_prompt(seed.where, prompt=find_user_text(seed.prompt), completion=seed.completion),
                list_parents(seed),
                seed,
            )
            for seed in data.select(data.examples, lambda example: None)
        ]

    def parse(self, request: TeacherRequest, text: str) -> list[Candidate]:
        assert request.seed is not None
        text = text.removeprefix(LABEL).strip()
        is_quoted = text[:1] + text[-1:] in ('""', "“”") and not set(text[1:-1]) & set('"“”')
        wording = text[1:-1].strip() if is_quoted else text
        return [Candidate(replace_user_text(request.seed.messages, wording), request.seed.tools)] if wording else []
