"""Prompt-completion data needs no chat template: a model without one is trained on it as plain text."""

from __future__ import annotations

from dataclasses import replace
from itertools import chain

from lmray.data.base import Example
from lmray.data.caching.examples import deduplicate
from lmray.data.examples import DatasetSplits
from lmray.models.loading.load import has_template
from lmray.models.loading.source import ResolvedModel

PLAIN = "plain"
"""The template that renders prompt, completion, EOS."""


def apply_plain_template(
    model: ResolvedModel, examples: DatasetSplits, *, trust_remote_code: bool = False
) -> ResolvedModel:
    """Gives `model` the plain template if it has no chat template and all `examples` are prompt-completion pairs.
    Raises ArtifactError if the tokenizer cannot be read."""
    if not examples.has_chats or has_template(model.folder, trust_remote_code=trust_remote_code):
        return model
    if not all(map(_is_prompt_completion, chain(deduplicate(examples.train)[0], examples.eval))):
        return model
    return model.with_chat(replace(model.chat, template=PLAIN), trust_remote_code=trust_remote_code)


def _is_prompt_completion(example: Example) -> bool:
    """True for plain text, and for a row with the prompt and completion in columns rather than in a list of turns."""
    if example.text is not None:
        return True
    is_single_turn = [turn["role"] for turn in example.messages] == ["user", "assistant"] and not example.has_tools
    return is_single_turn and example.messages[-1]["content"] in example.columns.values()
