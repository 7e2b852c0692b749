"""Tokenizers by adapter, so that each is prompted with the chat template that was saved with it.

An unmerged adapter has the base model's template, or one extended for tool calls (`lmray.data.chat.template`); a merged
one has its own tokenizer. Without an image processor of their own, both use the base model's. Used only on the
gateway's tokenizer threads.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

from lmray.inference.protocol.trained import TrainedVersion
from lmray.models.call import ModelCall
from lmray.models.chat import DECISION_FILE
from lmray.models.vision.processor import get_image_processor, set_image_processor
from lmray.serve.models.catalog import AdapterCatalog
from lmray.serve.models.questions import TrainedQuestions
from lmray.serve.models.team_models import TeamModels
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.storage.store import Store

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

TEMPLATE = "chat_template.jinja"


class AdapterTokenizers(Mapping[str, "PreTrainedTokenizerBase"]):
    """Adapter name -> tokenizer, for adapters with their own chat template."""

    def __init__(
        self,
        base: PreTrainedTokenizerBase,
        merged: Mapping[str, PreTrainedTokenizerBase],
        catalog: AdapterCatalog,
        store: Store,
        *,
        fine_tuned: TeamModels | None = None,
    ):
        """A model of `fine_tuned` goes by `NAME@VERSION`, and is left out of iteration."""
        self._fine_tuned = fine_tuned
        self._base = base
        self._merged = merged
        self._catalog = catalog
        self._artifacts = Artifacts(store)
        self._by_digest: dict[str, PreTrainedTokenizerBase] = {}
        for tokenizer in merged.values():
            set_image_processor(tokenizer, get_image_processor(tokenizer) or get_image_processor(base))

    def __getitem__(self, name: str) -> PreTrainedTokenizerBase:
        if name in self._merged:
            return self._merged[name]
        entry = self._catalog.get_entry(name)
        artifact = None
        if entry is not None:
            artifact = entry.current
        elif self._fine_tuned is not None:
            artifact = self._fine_tuned.get_version(name)
        if artifact is None or TEMPLATE not in artifact.files:
            raise KeyError(name)
        return self._get_tokenizer(artifact)

    def open_version(self, name: str, ref: str, questions: TrainedQuestions) -> TrainedVersion:
        """The version `ref` of the unmerged adapter `name`. Reads only small files, and raises the store's errors."""
        artifact = self._find_artifact(name, ref)
        tokenizer = self._get_tokenizer(artifact) if TEMPLATE in artifact.files else self._base
        question = questions.find_in_artifact(ref) if DECISION_FILE in artifact.files else None
        return TrainedVersion(tokenizer, ModelCall.from_artifact(self._artifacts, artifact), question)

    def _find_artifact(self, name: str, ref: str) -> Artifact:
        entry = self._catalog.get_entry(name)
        known = [] if entry is None else [entry.current, entry.canary]
        if self._fine_tuned is not None:
            known.append(self._fine_tuned.get_version(ref))
        for artifact in known:
            if artifact is not None and artifact.ref == ref:
                return artifact
        return self._artifacts.find(ref)  # its stage has moved on during the request

    def _get_tokenizer(self, artifact: Artifact) -> PreTrainedTokenizerBase:
        digest = artifact.files[TEMPLATE]["sha256"]
        if digest not in self._by_digest:
            self._by_digest[digest] = self._with_template(artifact)
        return self._by_digest[digest]

    def __iter__(self) -> Iterator[str]:
        return iter(dict.fromkeys((*self._merged, *self._catalog.names)))

    def __len__(self) -> int:
        return len(list(iter(self)))

    def _with_template(self, artifact: Artifact) -> PreTrainedTokenizerBase:
        template = (self._artifacts.read_file(artifact, TEMPLATE) or b"").decode()
        if template == self._base.chat_template:
            return self._base
        tokenizer = copy.copy(self._base)
        tokenizer.chat_template = template
        return tokenizer
