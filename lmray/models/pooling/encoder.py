"""Tokenizes the texts and pairs of a pooling model as sentence-transformers does. Imports no torch.

Special tokens are added and texts are cut here, on lists of ids: the tokenizer's own truncation is a setting that
threads would share, and takes time quadratic in the overflow of a pair.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from lmray.models.pooling.spec import PoolingSpec
from lmray.models.spec import Role

Ids = list[int]


class EncodedInput(NamedTuple):
    """A text or a pair, with its special tokens."""

    ids: Ids
    first_length: int
    """The tokens of type 0; the others belong to the second text of a pair."""
    full_length: int
    """The input's length before it was cut."""


@dataclass(frozen=True)
class _Template:
    """The special tokens around one text, or around and between two."""

    before: Ids
    between: Ids
    after: Ids
    has_types: bool

    def __len__(self) -> int:
        return len(self.before) + len(self.between) + len(self.after)


class TextEncoder:
    """Thread-safe."""

    def __init__(self, spec: PoolingSpec, tokenizer: Any):
        self.spec = spec
        self.tokenizer = tokenizer
        tokenizer("")  # turns off the padding and truncation that its file may set
        self._template = _probe_template(tokenizer, is_pair=spec.task == "rerank")

    @property
    def num_special_tokens(self) -> int:
        return len(self._template)

    def encode_texts(self, texts: Sequence[str], role: Role | None, max_length: int) -> list[EncodedInput]:
        """Each text after the prompt of `role`, cut to `max_length` tokens."""
        return [self._frame(ids, max_length) for ids in self._tokenize(texts, self.spec.prompts[role])]

    def encode_pairs(self, pairs: Sequence[tuple[str, str]], max_length: int) -> list[EncodedInput]:
        """Each query with its document. The longer of the two is cut first."""
        queries = list(dict.fromkeys(query for query, _ in pairs))
        by_query = dict(zip(queries, self._tokenize(queries, self.spec.prompts[None]), strict=True))
        documents = self._tokenize([document for _, document in pairs], "")
        return [self._join(by_query[query], ids, max_length) for (query, _), ids in zip(pairs, documents, strict=True)]

    def adopt_ids(self, ids: Ids, max_length: int) -> EncodedInput | None:
        """Token ids from a client, cut like a text. None if they lack this tokenizer's special tokens."""
        before = self._template.before
        after = self._template.after
        stop = len(ids) - len(after)
        is_framed = ids[: len(before)] == before and ids[stop:] == after and stop >= len(before)
        return self._frame(ids[len(before) : stop], max_length) if is_framed else None

    def _tokenize(self, texts: Sequence[str], prompt: str) -> list[Ids]:
        texts = [(prompt + text).lower() if self.spec.lowercases else prompt + text for text in texts]
        return [one.ids for one in self.tokenizer.backend_tokenizer.encode_batch_fast(texts, add_special_tokens=False)]

    def _frame(self, ids: Ids, max_length: int) -> EncodedInput:
        template = self._template
        framed = [*template.before, *ids[: max_length - len(template)], *template.after]
        return EncodedInput(framed, len(framed), len(ids) + len(template))

    def _join(self, query: Ids, document: Ids, max_length: int) -> EncodedInput:
        template = self._template
        room = max_length - len(template)
        shorter = min(len(query), len(document), room // 2)
        num_query, num_document = (
            (shorter, room - shorter) if len(query) <= len(document) else (room - shorter, shorter)
        )
        first = [*template.before, *query[:num_query], *template.between]
        ids = [*first, *document[:num_document], *template.after]
        first_length = len(first) if template.has_types else len(ids)
        return EncodedInput(ids, first_length, len(query) + len(document) + len(template))


def _probe_template(tokenizer: Any, *, is_pair: bool) -> _Template:
    encoding = tokenizer.backend_tokenizer.encode("a", "a" if is_pair else None)
    ids = encoding.ids
    owners = encoding.sequence_ids
    first, second = ([at for at, owner in enumerate(owners) if owner == number] for number in (0, 1))
    between = ids[first[-1] + 1 : second[0]] if is_pair else []
    has_types = any(encoding.type_ids) and "token_type_ids" in tokenizer.model_input_names
    return _Template(ids[: first[0]], between, ids[(second or first)[-1] + 1 :], has_types)
