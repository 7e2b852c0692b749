"""The bodies of `/v1/embeddings`, as OpenAI has them, and of `/v1/rerank`, as vLLM, Cohere and Jina share them.

Shapes: E inputs, D the embedding, or 1 for a reranker's logit.
"""

from __future__ import annotations

import base64
import uuid
from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
from pydantic import Field

from lmray.config.endpoint import HttpLimits
from lmray.inference.engines.base import PoolingInputs, Request, SamplingParams
from lmray.inference.protocol.failures import RequestError, make_too_long_error
from lmray.inference.protocol.fields import UNSUPPORTED_FIELDS, UnsupportedField
from lmray.inference.protocol.messages import Items, NestedRequestModel, RequestModel
from lmray.inference.protocol.openai import MAX_NAME
from lmray.inference.protocol.replies import Count, ResponseModel
from lmray.models.pooling.encoder import EncodedInput, TextEncoder
from lmray.models.pooling.spec import PoolingSpec, PoolingTask
from lmray.models.spec import Role

ROUTES: dict[PoolingTask | None, str] = {
    "embed": "/v1/embeddings",
    "rerank": "/v1/rerank",
    None: "/v1/chat/completions",
}
RERANK_ALIASES = ("/v2/rerank", "/rerank")
"""Cohere's second client posts to `/v2`. The bodies are the same."""
ROLES: Mapping[str, Role] = {
    "query": "query",
    "document": "document",
    "passage": "document",  # NVIDIA
    "search_query": "query",  # Cohere, Nomic
    "search_document": "document",
    "retrieval.query": "query",  # Jina
    "retrieval.passage": "document",
    "RETRIEVAL_QUERY": "query",  # Google
    "RETRIEVAL_DOCUMENT": "document",
}
"""The names that clients have for the two roles of a text."""
RoleName = Annotated[str, Field(json_schema_extra={"enum": [*ROLES]})]
_UNSUPPORTED_FIELDS = {
    **UNSUPPORTED_FIELDS,
    "add_special_tokens": UnsupportedField("the model needs its special tokens", (True,)),
    "embed_dtype": UnsupportedField("convert the vectors yourself", ("float32",)),
    "endianness": UnsupportedField("swap the bytes yourself", ("little", "native")),
    "instruction": UnsupportedField("put it before the text, or into the job's `model.prompts`", ("",)),
    "padding": UnsupportedField("a text is encoded at its own length", ("do_not_pad",)),
    "rank_fields": UnsupportedField("send each document as one text", (["text"], [])),
    "truncation_side": UnsupportedField("texts are cut on the side that the model's tokenizer names"),
    "use_activation": UnsupportedField("the model's own files decide that", (True,)),
}
Rewrite = Callable[[str], str]
"""Applies the endpoint's prompt filters."""


class PoolingRequest(RequestModel):
    task: ClassVar[PoolingTask]
    field: ClassVar[str]
    """The field with the inputs."""
    unsupported_fields = _UNSUPPORTED_FIELDS

    model: Annotated[str, Field(min_length=1, max_length=MAX_NAME)]
    """With `@VERSION`, it fails unless that version is served."""
    truncate_prompt_tokens: Annotated[int, Field(ge=-1)] | None = None
    """Cut longer inputs to this many tokens; -1: to the model's length. Default: as the endpoint says."""

    @abstractmethod
    def encode(self, encoder: TextEncoder, max_length: int, rewrite: Rewrite | None) -> list[EncodedInput]:
        """Raises RequestError with the index of an empty or invalid input."""

    @abstractmethod
    def render(self, outputs_ED: np.ndarray, spec: PoolingSpec) -> dict[str, Any]:
        """The response's own fields."""

    def make_engine_requests(
        self, encoder: TextEncoder, limits: HttpLimits, *, max_length: int, size: int, rewrite: Rewrite | None
    ) -> list[Request]:
        """A request for every `size` inputs, so that replicas share a long list. Raises RequestError."""
        limit = max_length if (cut := self.truncate_prompt_tokens) in (None, -1) else cut
        if not encoder.num_special_tokens + 1 < limit <= max_length:
            allowed = f"{encoder.num_special_tokens + 2} to {max_length}, or -1"
            raise RequestError("truncate_prompt_tokens", f"is {limit}", allowed=allowed)
        if not 1 <= (count := len(self._list_inputs())) <= limits.max_inputs:
            hint = "send them in several requests" if count else None
            raise RequestError(self.field, f"has {count} items", allowed=f"1 to {limits.max_inputs}", hint=hint)
        inputs = self.encode(encoder, limit, rewrite)
        for index, one in enumerate(inputs):
            if one.is_truncated and not self._asks_to_cut() and limits.over_long == "error":
                found = f"has {one.full_length} tokens"
                if self.task == "rerank":
                    found += " with the query"
                hint = 'split it, or send `"truncate_prompt_tokens": -1`'
                param = f"{self.field}.{index}"
                raise make_too_long_error(param, found, len(one.ids), allowed=f"up to {len(one.ids)}", hint=hint)
        id = f"{self.task}-{uuid.uuid4().hex}"
        pairs = [(encoder.spec.prompts[None] + query, document) for query, document in self._list_pairs()]
        return [
            _join(f"{id}-{first}", inputs[first : first + size], pairs[first : first + size])
            for first in range(0, count, size)
        ]

    def _asks_to_cut(self) -> bool:
        return self.truncate_prompt_tokens is not None

    def _list_inputs(self) -> Sequence[Any]:
        return getattr(self, self.field)

    def _list_pairs(self) -> Sequence[tuple[str, str]]:
        return ()


def _join(id: str, inputs: Sequence[EncodedInput], pairs: Sequence[tuple[str, str]]) -> Request:
    lengths = tuple((len(one.ids), one.first_length) for one in inputs)
    ids = tuple(token for one in inputs for token in one.ids)
    return Request(id, ids, SamplingParams(max_tokens=0), pooling=PoolingInputs(lengths, tuple(pairs)))


class EmbeddingRequest(PoolingRequest):
    """Create embeddings."""

    task: ClassVar[PoolingTask] = "embed"
    field: ClassVar[str] = "input"

    input: str | Items[str] | Items[Count] | Items[Items[Count]]
    """A text, texts, or the token ids of one or several, with the model's special tokens."""
    encoding_format: Literal["float", "base64"] = "float"
    dimensions: Annotated[int, Field(ge=1)] | None = None
    """Keep only this many leading dimensions, for a Matryoshka model."""
    input_type: RoleName | None = None
    """Puts the model's prompt for queries or for documents before each text."""
    task_: Annotated[RoleName | None, Field(alias="task")] = None
    """Jina's name for `input_type`."""
    task_type: RoleName | None = None
    """Google's and Nomic's name for it."""
    prompt_name: RoleName | None = None
    """That of sentence-transformers."""
    user: str | None = None

    def check(self) -> None:
        self._find_role()

    def _find_role(self) -> tuple[str, Role | None]:
        """The field that names the role of the texts, and that role. Raises RequestError."""
        fields = {
            "input_type": self.input_type,
            "task": self.task_,
            "task_type": self.task_type,
            "prompt_name": self.prompt_name,
        }
        found: tuple[str, Role | None] = ("", None)
        for field, name in fields.items():
            if name is None:
                continue
            if name not in ROLES:
                hint = "omit it for the model's default prompt"
                raise RequestError(field, f"`{name[:40]}` is unknown", allowed=", ".join(ROLES), hint=hint)
            if found[1] not in (None, ROLES[name]):
                raise RequestError(field, f"contradicts `{found[0]}`", hint="send one of them")
            found = (field, ROLES[name])
        return found

    def _list_inputs(self) -> Sequence[Any]:
        is_single = isinstance(self.input, str) or (bool(self.input) and isinstance(self.input[0], int))
        return [self.input] if is_single else self.input

    def encode(self, encoder: TextEncoder, max_length: int, rewrite: Rewrite | None) -> list[EncodedInput]:
        inputs = self._list_inputs()
        role_field, role = self._find_role()
        if isinstance(inputs[0], str):
            texts = [_check_text(text, f"input.{index}", rewrite) for index, text in enumerate(inputs)]
            return encoder.encode_texts(texts, role, max_length)
        if role is not None:
            raise RequestError(role_field, "does not apply to token ids", hint="send text")
        return [_adopt_ids(encoder, ids, f"input.{index}", max_length, rewrite) for index, ids in enumerate(inputs)]

    def render(self, outputs_ED: np.ndarray, spec: PoolingSpec) -> dict[str, Any]:
        if (width := self.dimensions or outputs_ED.shape[1]) > outputs_ED.shape[1]:
            raise RequestError("dimensions", f"is {width}", allowed=f"up to {outputs_ED.shape[1]}")
        if self.dimensions is None:
            outputs_ED = outputs_ED[:, : spec.truncate_dim]
        elif width < outputs_ED.shape[1]:
            outputs_ED = outputs_ED[:, :width]
            if spec.normalizes:
                outputs_ED = outputs_ED / np.linalg.norm(outputs_ED, axis=1, keepdims=True).clip(1e-12)
        vectors = outputs_ED.tolist() if self.encoding_format == "float" else map(_to_base64, outputs_ED)
        data = [{"object": "embedding", "index": index, "embedding": one} for index, one in enumerate(vectors)]
        return {"object": "list", "data": data}


class Document(NestedRequestModel):
    text: str


class RerankRequest(PoolingRequest):
    """Order documents by their relevance to a query. Also at `/v2/rerank` and `/rerank`."""

    task: ClassVar[PoolingTask] = "rerank"
    field: ClassVar[str] = "documents"

    query: str
    documents: Items[str | Document]
    top_n: Count = 0
    """Return only this many; 0: all."""
    return_documents: bool = True
    max_tokens_per_doc: Count = 0
    """Cut each document to this many tokens, and further if the model's length requires it; 0: no limit."""
    max_tokens_per_query: Count = 0
    """Cut the query to this many tokens; 0: no limit."""
    _documents: list[str]
    _pairs: list[tuple[str, str]]

    def _asks_to_cut(self) -> bool:
        return super()._asks_to_cut() or self.max_tokens_per_doc > 0

    def _list_pairs(self) -> Sequence[tuple[str, str]]:
        return self._pairs

    def encode(self, encoder: TextEncoder, max_length: int, rewrite: Rewrite | None) -> list[EncodedInput]:
        query = _check_text(self.query, "query", rewrite)
        [query] = _cut_texts(encoder, [query], self.max_tokens_per_query)

        # An empty document is scored too: a retriever may find one, and the others still need their ranks.
        texts = [one if isinstance(one, str) else one.text for one in self.documents]
        self._documents = [rewrite(text) for text in texts] if rewrite else texts
        self._pairs = [(query, text) for text in _cut_texts(encoder, self._documents, self.max_tokens_per_doc)]
        return encoder.encode_pairs(self._pairs, max_length)

    def render(self, outputs_ED: np.ndarray, spec: PoolingSpec) -> dict[str, Any]:
        logits_E = outputs_ED[:, 0].astype(np.float64)
        scores = (np.exp(-np.logaddexp(0, -logits_E)) if spec.has_sigmoid else logits_E).tolist()
        results = []
        for index in np.argsort(-logits_E, kind="stable")[: self.top_n or None].tolist():
            document = {"document": {"text": self._documents[index]}} if self.return_documents else {}
            results.append({"index": index, "relevance_score": scores[index], **document})
        return {"id": f"rerank-{uuid.uuid4().hex}", "results": results}


def _check_text(text: str, param: str, rewrite: Rewrite | None) -> str:
    if not text.strip():
        raise RequestError(param, "is empty", hint="leave it out")
    return rewrite(text) if rewrite else text


def _cut_texts(encoder: TextEncoder, texts: list[str], max_tokens: int) -> list[str]:
    """Each text through its first `max_tokens` tokens; 0: whole. Texts are cut, not ids, as some engines take texts."""
    if not max_tokens:
        return texts

    encodings = encoder.tokenizer.backend_tokenizer.encode_batch(texts, add_special_tokens=False)
    cut = []
    for text, encoding in zip(texts, encodings, strict=True):
        if len(encoding) > max_tokens:
            (_, last_end), (next_start, _) = encoding.offsets[max_tokens - 1 : max_tokens + 1]
            text = text[: min(last_end, next_start)]  # the two tokens may share a character
        cut.append(text)
    return cut


def _adopt_ids(encoder: TextEncoder, ids: list[int], param: str, limit: int, rewrite: Rewrite | None) -> EncodedInput:
    """LangChain sends the ids of OpenAI's tokenizer by default, which would give a vector of other words."""
    adopted = encoder.adopt_ids(ids, limit) if ids and max(ids) < len(encoder.tokenizer) else None
    if adopted is None:
        hint = "send text; with LangChain, set `check_embedding_ctx_length=False`"
        raise RequestError(param, "is not a text in this model's token ids, with its special tokens", hint=hint)
    if rewrite and rewrite(text := encoder.tokenizer.decode(ids, skip_special_tokens=True)) != text:
        raise RequestError(param, "has something that a filter redacts, which it cannot in token ids", hint="send text")
    return adopted


def _to_base64(vector_D: np.ndarray) -> str:
    return base64.b64encode(vector_D.astype("<f4").tobytes()).decode()


class PoolingUsage(ResponseModel):
    prompt_tokens: Count
    total_tokens: Count


class Embedding(ResponseModel):
    object: Literal["embedding"]
    index: Count
    embedding: list[float] | str


class EmbeddingReply(ResponseModel):
    object: Literal["list"]
    data: list[Embedding]
    model: str
    """`NAME@VERSION`. Vectors of two versions do not compare."""
    usage: PoolingUsage


class RankedDocument(ResponseModel):
    index: Count
    relevance_score: float
    document: dict[Literal["text"], str] | None = None


class RerankReply(ResponseModel):
    id: str
    results: list[RankedDocument]
    """The most relevant first."""
    model: str
    """`NAME@VERSION`."""
    usage: PoolingUsage
