"""Prompts with their completions, which need no chat template: a model without one learns them as plain text."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import chain

from lmray.data.base import Example
from lmray.data.caching.examples import once
from lmray.data.examples import Examples
from lmray.models.loading.load import has_template
from lmray.models.loading.source import FoundModel

PLAIN = "plain"
"""The template that writes them: prompt, completion, stop token."""


def asked_plainly(model: FoundModel, examples: Examples, *, trust_remote_code: bool = False) -> FoundModel:
    """`model`; where it has no chat template and `examples` are prompts and completions, to be asked in plain text.
    Raises ArtifactError for a tokenizer that cannot be read."""
    if not examples.has_chats or has_template(model.folder, trust_remote_code=trust_remote_code):
        return model
    if not _are_pairs(once(examples.train)[0], examples.eval):
        return model
    return model.asked(replace(model.chat, template=PLAIN), trust_remote_code=trust_remote_code)


def _are_pairs(*parts: Sequence[Example]) -> bool:
    return all(map(_is_pair, chain(*parts)))


def _is_pair(example: Example) -> bool:
    """Whether prompt and completion stand by themselves in the row, which holds no turns; or it is plain text."""
    if example.text is not None:
        return True
    roles = [turn["role"] for turn in example.messages]
    return (
        roles == ["user", "assistant"]
        and not example.has_tools
        and example.messages[-1]["content"] in example.columns.values()
    )
