"""Tokenizers by what is asked for: each adapter is asked in the chat template that was kept with it.

Beside one base that is the base's own, or one that was given room for tools and calls (`lmray.data.chat.template`); merged
adapters bring a tokenizer of their own. Only reader threads ask.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

from lmray.artifacts.artifact import Artifact, Artifacts
from lmray.serve.models.catalog import Catalogue
from lmray.storage.store import Store

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

TEMPLATE = "chat_template.jinja"


class AskedTokenizers(Mapping[str, "PreTrainedTokenizerBase"]):
    """Of adapters that are asked otherwise than the base model, by name."""

    def __init__(
        self,
        base: PreTrainedTokenizerBase,
        merged: Mapping[str, PreTrainedTokenizerBase],
        catalogue: Catalogue,
        store: Store,
    ):
        self._base, self._merged, self._catalogue, self._artifacts = base, merged, catalogue, Artifacts(store)
        self._by_digest: dict[str, PreTrainedTokenizerBase] = {}

    def __getitem__(self, name: str) -> PreTrainedTokenizerBase:
        if name in self._merged:
            return self._merged[name]
        line = self._catalogue.line(name)
        artifact = line.current if line is not None else None
        if artifact is None or TEMPLATE not in artifact.files:
            raise KeyError(name)
        digest = artifact.files[TEMPLATE]["sha256"]
        if digest not in self._by_digest:
            self._by_digest[digest] = self._asking(artifact)
        return self._by_digest[digest]

    def __iter__(self) -> Iterator[str]:
        return iter(dict.fromkeys((*self._merged, *self._catalogue.names)))

    def __len__(self) -> int:
        return len(list(iter(self)))

    def _asking(self, artifact: Artifact) -> PreTrainedTokenizerBase:
        """The base model's, with the template of `artifact`."""
        template = (self._artifacts.checkout(artifact) / TEMPLATE).read_text(encoding="utf-8")
        if template == self._base.chat_template:
            return self._base
        own = copy.copy(self._base)
        own.chat_template = template
        return own
