"""Question-answer pairs from documents, each with its source passage.

Nayak et al., "Learning to Generate Instruction Tuning Datasets for Zero-Shot Task Adaptation" (Bonito), ACL Findings
2024. Differs from the paper in: prompts any chat model instead of a trained generator; the prompt lacks the passage.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated, ClassVar

from pydantic import Field

from lmray.components.recipes._pairs import PairRecipe, parse_pairs
from lmray.components.recipes.base import Candidate, RecipeInput, TeacherRequest, list_parents
from lmray.config import OneOrMore
from lmray.data.bad_rows import BadRowCollector
from lmray.data.base import Example
from lmray.data.spec import DocumentSource
from lmray.errors import DataError

if TYPE_CHECKING:
    from lmray.data.readers.documents import Passage

PROMPT = """{passage}

Write one question that the text above answers, and its answer. The question must make sense without the text. \
Use exactly this form:
Question: ...
Answer: ..."""
DEMONSTRATIONS = (
    (
        "Members may borrow up to ten books at a time. The library charges no fee for the first reminder.",
        "Question: How many books may a library member borrow at a time?\nAnswer: A member may borrow up to ten books.",
    ),
    (
        "If the status light blinks red, the pump's filter is blocked. Switch the pump off and rinse the filter.",
        "Question: What should I do if the pump's light blinks red?\nAnswer: Switch it off and rinse the filter.",
    ),
)


class DocumentQa(PairRecipe):
    """Splits documents into passages, and asks for questions with answers about each."""

    documents: Annotated[tuple[DocumentSource, ...], Field(min_length=1), OneOrMore()]
    """The documents that the questions are about."""
    max_passage_chars: Annotated[int, Field(ge=100)] = 800
    """Maximum characters of a passage. It ends at a paragraph if possible, else at a sentence."""
    prompt: str = PROMPT
    """The teacher's prompt; `{passage}` stands for the text. It must ask for one or more pairs, as lines that start
    with `Question:` and `Answer:`, or as JSON objects with `question` and `answer`."""
    placeholders: ClassVar[tuple[str, ...]] = ("passage",)
    demonstrations: ClassVar[tuple[tuple[str, str], ...]] = DEMONSTRATIONS

    def make_requests(self, data: RecipeInput) -> list[TeacherRequest]:
        bad_files = BadRowCollector(data.bad_rows)
        passages = [passage for source in self.documents for passage in self._read(source, data, bad_files)]
        bad_files.check(num_good=len(passages))
        return [
            TeacherRequest(
                self.make_prompt(passage.where, passage=passage.text),
                list_parents(Example((), passage.where, text=passage.text)),
                passage=passage.text,
            )
            for passage in passages
        ]

    def _read(self, source: DocumentSource, data: RecipeInput, bad_files: BadRowCollector) -> Iterator[Passage]:
        from lmray.data.readers.documents import find_documents, read_passages

        files, others = find_documents(source.source)
        count = 0
        for file in others:
            data.skip(str(file), "not a document")
        for file in files:
            try:
                passages, blank = read_passages(file, max_chars=self.max_passage_chars, encoding=source.encoding)
            except DataError as error:
                bad_files.add(error)
                data.skip(f"{error.where}: {error.found}", "unreadable document")
                continue
            for where in blank:
                data.skip(where, "blank or scanned page")
            count += len(passages)
            yield from passages
        data.lines.append(f"{source.source}: {len(files)} document(s), {count} passages")

    def parse(self, request: TeacherRequest, text: str) -> list[Candidate]:
        return parse_pairs(text)
