"""Loss on general text, whose rise during fine-tuning measures forgetting.

Bethune et al. 2025, arXiv:2502.06042. Differs from the paper in: the text is not the model's own pretraining data,
which is rarely at hand. The default is 32 model-written English paragraphs on as many subjects, which no source can
name, so that they are never replayed.
"""

from __future__ import annotations

from collections.abc import Sequence
from importlib.resources import files
from typing import Annotated, Any

from pydantic import Field, model_validator

from lmray.component_types import MAPPINGS
from lmray.components.tasks.base import AddUp, ScoredExample, Task
from lmray.components.tasks.loss import compute_token_loss
from lmray.config import Component, HoldsPath
from lmray.data.base import Example, Mapping
from lmray.data.spec import DataSource, DataSpec


class Retention(Task):
    """`eval.retention_loss`: the loss on text that the model was not tuned on. Needs no validation set."""

    source: Annotated[str | None, HoldsPath()] = None
    """Plain text or conversations, written like a training source. Default: 32 built-in, model-written English
    paragraphs on general subjects."""
    mapping: Annotated[Mapping, Component(MAPPINGS, default="columns")] | None = None
    """Data format of `source`. Default: detected from the first rows."""
    max_length: Annotated[int, Field(ge=8)] = 512
    """Maximum tokens per sequence, at most the context length. Longer text is chunked, a conversation truncated."""
    max_sequences: Annotated[int, Field(ge=1)] = 128
    """Maximum number of sequences, spread evenly over the source."""

    needs = "own_loss"
    metrics = ("retention_loss",)

    @model_validator(mode="after")
    def _check_mapping(self):
        if self.mapping is not None and self.source is None:
            raise ValueError("`mapping` needs `source`; hint: add `source: FILE`, or remove `mapping`")
        return self

    def read_examples(self) -> Sequence[Example]:
        """The rows of `source`. Raises DataError if they are unreadable."""
        from lmray.data.examples import read_examples

        if self.source is not None:
            return read_examples(DataSpec(train=(DataSource(source=self.source, mapping=self.mapping),))).train
        paragraphs = (
            (files("lmray.components.tasks") / "_general_text.txt").read_text(encoding="utf-8").strip().split("\n\n")
        )
        return [Example((), f"general text:{number}", text=text) for number, text in enumerate(paragraphs, 1)]

    def aggregate_totals(self, scored: Sequence[ScoredExample], add_up: AddUp) -> dict[str, Any]:
        return {"retention_loss": compute_token_loss(scored, add_up)}
