"""Pseudo-labels: the teacher's completions for unlabeled prompts, kept by confidence or by agreement of samples.

With the student's own adapter as the teacher it is self-training, with a larger model sequence-level distillation.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Annotated, Any, ClassVar

from pydantic import Field, field_validator

from lmray.components.recipes.base import (
    Candidate,
    Recipe,
    RecipeInput,
    TeacherRequest,
    TeacherSample,
    find_user_text,
    list_parents,
    replace_user_text,
)
from lmray.components.tasks._labels import ask_for_label, read_asked_label
from lmray.components.tasks._words import tokenize_answer
from lmray.config import OneOrMore
from lmray.data.base import Example, Prompt
from lmray.data.chat.conversations import normalize_json
from lmray.data.spec import PromptSource, PromptSpec

Fraction = Annotated[float, Field(gt=0.0, le=1.0)]


class Label(Recipe):
    """Completes each prompt. Of its `sampling.n` completions, the most frequent one becomes the row. A prompt's tools
    are offered to the teacher, and stay in the row."""

    unlabeled: Annotated[tuple[PromptSource, ...], Field(min_length=1), OneOrMore()]
    """The prompts. Completions in these files are ignored."""
    labels: tuple[Annotated[str, Field(min_length=1)], ...] = ()
    """For classification: the labels, which the teacher is told. A completion becomes the first label that it names,
    and is dropped if it names none. Default: free text."""
    min_agreement: Fraction | None = None
    """Minimum fraction of a prompt's completions that equal the chosen one, as in the task `exact_match`. Tool calls
    are equal if their functions and arguments are."""
    min_confidence: Fraction | None = None
    """Minimum geometric mean of the probabilities of the chosen completion's tokens."""
    prompt: str = "{prompt}"
    """What the teacher sees in place of the last user turn, which `{prompt}` stands for. The row keeps the original."""
    system: str | None = None
    """System message for the teacher. Default: that of the row, which the row keeps in any case."""
    placeholders: ClassVar[tuple[str, ...]] = ("prompt",)
    excluded_from_run_key: ClassVar[frozenset[str]] = frozenset({"min_agreement", "min_confidence"})

    @field_validator("labels", mode="before")
    @classmethod
    def _convert_labels(cls, value: object):
        """Takes whole numbers and booleans, so that one list serves here and as the `choices` of a decision."""
        if not isinstance(value, list | tuple):
            return value
        return tuple(json.dumps(label) if isinstance(label, int) else label for label in value)

    @property
    def needs_logprobs(self) -> bool:
        return self.min_confidence is not None

    def check_num_samples(self, count: int) -> None:
        if self.min_agreement is not None and count < 2:
            raise ValueError("`recipe.min_agreement` needs several completions per prompt; hint: set `sampling.n=5`")

    def make_requests(self, data: RecipeInput) -> list[TeacherRequest]:
        from lmray.data.prompts import read_prompts

        rows = read_prompts(PromptSpec(sources=self.unlabeled), takes_images=True)
        data.lines += rows.formats
        for source, count in rows.source_rows.items():
            data.source_rows[source] = data.source_rows.get(source, 0) + count
        seeds = data.select((_to_example(row.prompt) for row in rows), lambda seed: None)
        return [TeacherRequest(self._rewrite(seed), list_parents(seed), seed) for seed in seeds]

    def _rewrite(self, seed: Example) -> Prompt:
        text = self.fill(prompt=find_user_text(seed.prompt))
        if self.labels:
            text = ask_for_label(text, self.labels)
        turns = replace_user_text(seed.prompt, text)
        if self.system is not None:
            turns = ({"role": "system", "content": self.system}, *(turn for turn in turns if turn["role"] != "system"))
        return Prompt(turns, seed.where, tools=seed.tools)

    def _reduce_to_label(self, sample: TeacherSample) -> TeacherSample:
        if sample.failure is not None:
            return sample
        label = read_asked_label(sample.text, self.labels)
        return replace(sample, failure="no label") if label is None else replace(sample, text=label)

    def make_candidates(self, request: TeacherRequest, samples: Sequence[TeacherSample]) -> Iterator[Candidate]:
        assert request.seed is not None
        if self.labels:
            samples = [self._reduce_to_label(sample) for sample in samples]
        votes = dict[tuple[str, ...], list[TeacherSample]]()
        for sample in samples:
            if sample.failure is None:
                votes.setdefault(_get_vote(sample), []).append(sample)
        if not votes:
            yield Candidate(reason=samples[0].failure, detail=samples[0].text)
            return
        majority = max(votes.values(), key=len)
        chosen = max(majority, key=lambda sample: sample.logprob or 0.0)
        facts = {"agreement": len(majority) / len(samples)}
        reason = None
        if chosen.logprob is not None:
            facts["confidence"] = math.exp(chosen.logprob)
        if facts["agreement"] < (self.min_agreement or 0.0):
            reason = "low agreement"
        elif self.min_confidence is not None and facts["confidence"] < self.min_confidence:
            reason = "low confidence"
        completion: dict[str, Any] = {"role": "assistant", "content": chosen.text}
        if chosen.tool_calls:
            completion["tool_calls"] = list(chosen.tool_calls)
        messages = (*request.seed.prompt, completion)
        detail = ", ".join(f"{name} {value:.3g}" for name, value in facts.items())
        yield Candidate(messages, request.seed.tools, facts=facts, reason=reason, detail=detail)


def _get_vote(sample: TeacherSample) -> tuple[str, ...]:
    """Equal for completions that agree. Calls agree in any order, and whatever the text beside them says."""
    if sample.tool_calls:
        return tuple(sorted(json.dumps(normalize_json(call["function"]), sort_keys=True) for call in sample.tool_calls))
    return tuple(tokenize_answer(sample.text)) or (sample.text,)


def _to_example(prompt: Prompt) -> Example:
    messages = (*prompt.messages, {"role": "assistant", "content": ""})
    return Example(messages, prompt.where, tools=prompt.tools, text=prompt.text)
