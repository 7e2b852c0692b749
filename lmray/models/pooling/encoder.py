"""Tokenizes the texts and pairs of a pooling model as sentence-transformers does. Imports no torch.

Special tokens are added and texts are cut here, on lists of ids: the tokenizer's own truncation is a setting that
threads would share, and takes time quadratic in the overflow of a pair.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, NamedTuple

from lmray.errors import ArtifactError
from lmray.models.pooling.spec import PoolingSpec
from lmray.models.spec import Role

if TYPE_CHECKING:
    from tokenizers import Tokenizer
    from transformers import PreTrainedTokenizerBase

Ids = list[int]


class EncodedInput(NamedTuple):
    """A text or a pair, with its special tokens."""

    ids: Ids
    first_length: int
    """The tokens of type 0; the others belong to the second text of a pair."""
    full_length: int
    """The input's length before it was cut."""

    @property
    def is_truncated(self) -> bool:
        return self.full_length > len(self.ids)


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

    def __init__(self, spec: PoolingSpec, tokenizer: PreTrainedTokenizerBase):
        """Raises ArtifactError for a tokenizer whose inputs this class cannot reproduce."""
        self.spec = replace(spec, truncates_left=tokenizer.truncation_side == "left")
        self.tokenizer = tokenizer
        where = f"tokenizer in {tokenizer.name_or_path}"
        if not hasattr(tokenizer, "backend_tokenizer"):
            found = f"is a `{type(tokenizer).__name__}`, which is written in Python"
            raise ArtifactError(where, found, allowed="a tokenizer with a tokenizer.json")

        tokenizer("")  # turns off the padding and truncation that its file may set
        self._backend = tokenizer.backend_tokenizer
        if spec.lowercases:
            self._backend = _copy_with_lowercasing(self._backend)
        self._template = _probe_template(tokenizer, is_pair=spec.task == "rerank")
        self._check_template(where)

    @property
    def num_special_tokens(self) -> int:
        return len(self._template)

    def encode_texts(self, texts: Sequence[str], role: Role | None, max_length: int) -> list[EncodedInput]:
        """Each text after the prompt of `role`, cut to the role's length, and to `max_length` tokens."""
        max_length = self._limit_length(role, max_length)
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
        return self._frame(ids[len(before) : stop], self._limit_length(None, max_length)) if is_framed else None

    def _limit_length(self, role: Role | None, max_length: int) -> int:
        return min(max_length, self.spec.lengths.get(role, max_length))

    def _check_template(self, where: str) -> None:
        """Raises ArtifactError unless an input gets the tokenizer's own ids and token types, and has room for text."""
        if self.spec.task == "rerank":
            expected = self.tokenizer("a", "b")
            query, document = self.tokenizer(["a", "b"], add_special_tokens=False)["input_ids"]
            found = self._join(query, document, len(expected["input_ids"]))
        else:
            expected = self.tokenizer("a")
            found = self._frame(self.tokenizer("a", add_special_tokens=False)["input_ids"], len(expected["input_ids"]))
        types = [int(index >= found.first_length) for index in range(len(found.ids))]
        if found.ids != expected["input_ids"] or types != expected.get("token_type_ids", types):
            allowed = "special tokens around the texts; the token type 0, and 1 for the second text of a pair"
            raise ArtifactError(where, f"encodes a text of one letter as {dict(expected)}", allowed=allowed)

        shortest = min(self.spec.lengths.values(), default=self.spec.max_length)
        if shortest <= self.num_special_tokens:
            problem = f"adds {self.num_special_tokens} special tokens, and the model cuts texts to {shortest} tokens"
            raise ArtifactError(where, problem, hint="save the model with a greater length")

    def _tokenize(self, texts: Sequence[str], prompt: str) -> list[Ids]:
        encodings = self._backend.encode_batch_fast([prompt + text for text in texts], add_special_tokens=False)
        return [one.ids for one in encodings]

    def _cut(self, ids: Ids, length: int) -> Ids:
        return ids[max(0, len(ids) - length) :] if self.spec.truncates_left else ids[:length]

    def _frame(self, ids: Ids, max_length: int) -> EncodedInput:
        template = self._template
        framed = [*template.before, *self._cut(ids, max_length - len(template)), *template.after]
        return EncodedInput(framed, len(framed), len(ids) + len(template))

    def _join(self, query: Ids, document: Ids, max_length: int) -> EncodedInput:
        template = self._template
        room = max_length - len(template)
        shorter = min(len(query), len(document), room // 2)
        num_query, num_document = (
            (shorter, room - shorter) if len(query) <= len(document) else (room - shorter, shorter)
        )
        first = [*template.before, *self._cut(query, num_query), *template.between]
        ids = [*first, *self._cut(document, num_document), *template.after]
        first_length = len(first) if template.has_types else len(ids)
        return EncodedInput(ids, first_length, len(query) + len(document) + len(template))


def _copy_with_lowercasing(backend: Tokenizer) -> Tokenizer:
    """Lowercasing the text itself would hide the special tokens in it. The original is saved with a trained model."""
    from tokenizers import Tokenizer, normalizers

    copy: Any = Tokenizer.from_str(backend.to_str())
    copy.encode_special_tokens = backend.encode_special_tokens
    own = [] if copy.normalizer is None else [copy.normalizer]
    copy.normalizer = normalizers.Sequence([normalizers.Lowercase(), *own])
    return copy


def _probe_template(tokenizer: PreTrainedTokenizerBase, *, is_pair: bool) -> _Template:
    encoding = tokenizer.backend_tokenizer.encode("a", "a" if is_pair else None)
    ids = encoding.ids
    owners = encoding.sequence_ids
    first, second = ([at for at, owner in enumerate(owners) if owner == number] for number in (0, 1))
    between = ids[first[-1] + 1 : second[0]] if is_pair else []
    has_types = any(encoding.type_ids) and "token_type_ids" in tokenizer.model_input_names
    return _Template(ids[: first[0]], between, ids[(second or first)[-1] + 1 :], has_types)
