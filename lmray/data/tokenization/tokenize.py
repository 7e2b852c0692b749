"""Tokenization with an exact loss mask: assistant turns including their EOS are supervised, as is all plain text.

Prompt and completion are encoded separately, as at inference, so that no token straddles their boundary. Special tokens
come only from the chat template.

Examples go through three stages, a chunk at a time (`tokenize_chunks`): `spans` renders them into supervised and masked
text, `encode` turns that into token ids, and `truncate` applies `max_length`.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import TYPE_CHECKING, Any, TypeVar

import numpy as np

from lmray.data.base import Example
from lmray.data.caching.lazy import LazySequence
from lmray.data.caching.row_locations import RowLocations
from lmray.data.chat.template import Messages, Tools, render
from lmray.data.tokenization.decisions import DecisionPrompt, pose_question
from lmray.data.tokenization.encode import encode_documents
from lmray.data.tokenization.image_spans import PlaceholderCheck, mask_images
from lmray.data.tokenization.options import TokenizeOptions
from lmray.data.tokenization.spans import Document, TokenConventions, encode, make_documents, render_turns
from lmray.data.tokenization.table import IGNORED, TokenizedExample, TokenShard, TokenTable
from lmray.data.tokenization.truncate import EncodedChunk, apply_max_length, make_boundary_error
from lmray.errors import DataError
from lmray.models.vision.image import Image
from lmray.store.metrics.counter import ProgressCounter

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

__all__ = [
    "IGNORED",
    "TokenizedData",
    "TokenizedExample",
    "encode",
    "encode_prompt",
    "render",
    "tokenize_all",
    "tokenize_example",
]

CHUNK_EXAMPLES = 1000
"""Maximum examples rendered and encoded together."""
CHUNK_CHARS = 4_000_000
"""Maximum characters of a chunk; encoding briefly takes a hundred bytes per character."""
IMAGE_CHARS = 10_000
"""About the length of the text of one image's tokens."""
MIN_CUT_CHARS = 1_000_000
"""A span of up to this many characters is always encoded whole; see `_shorten`."""
MAX_TOKEN_CHARS = 256
"""The most characters that `_shorten` assumes one token to have."""
MAX_LISTED = 3
"""Number of rows listed in a message."""
_Item = TypeVar("_Item")
_Result = TypeVar("_Result")


@dataclass(frozen=True)
class TokenizedData:
    """The examples that fit, and counts of those that did not."""

    examples: TokenTable
    num_dropped: int = 0
    """Examples dropped for being longer than `max_length`."""
    num_truncated: int = 0
    num_empty: int = 0
    """Examples dropped for having no supervised token: an empty completion, or truncated before it."""
    empty_rows: tuple[str, ...] = ()
    """Locations of the first few examples without a supervised token."""

    @classmethod
    def from_shards(
        cls,
        shards: Sequence[TokenShard],
        locations: RowLocations,
        *,
        max_length: int | None,
        order: np.ndarray | None = None,
        examples: Sequence[Example] = (),
    ) -> TokenizedData:
        """Wraps `shards`, tokenized from the `examples` at `locations`; they supply the images. `order` selects and
        repeats them. Raises DataError if no supervised token is left."""
        has_images = any(len(shard.image_ids_I) for shard in shards)
        images = _ExampleImages(examples) if has_images else ()
        table = TokenTable(shards, locations, images=images)

        # A source is one of `examples`. It is tokenized once, but counts as often as `order` names it.
        num_sources = len(locations)
        if order is None:
            repeats = np.ones(num_sources, np.int64)
        else:
            repeats = np.bincount(order, minlength=num_sources)
            table = TokenTable(shards, locations, _expand_order(table.sources, order, num_sources), images=images)

        dropped = table.collect("dropped_S")
        truncated = table.collect("truncated_S")
        empty = table.collect("empty_S")
        empty_rows = tuple(locations[int(index)] for index in empty[:MAX_LISTED])

        if not table.supervised.sum():
            rows = ", ".join(empty_rows or locations[:MAX_LISTED])
            found = f"no supervised token in {repeats.sum()} example(s), {repeats[dropped].sum()} too long"
            limit = "" if max_length is None else f"`max_length` is {max_length}; "
            hint = f"{limit}check whether the completions are empty, or all masked out of the loss"
            raise DataError(f"{rows} and after", found, allowed="at least one completion token", hint=hint)

        return cls(
            table,
            num_dropped=int(repeats[dropped].sum()),
            num_truncated=int(repeats[truncated].sum()),
            num_empty=int(repeats[empty].sum()),
            empty_rows=empty_rows,
        )


class _ExampleImages(LazySequence[tuple[Image, ...]]):
    """The images of each example. Cached tokens hold no paths, so that they outlive a move of the files."""

    def __init__(self, examples: Sequence[Example]):
        self.examples = examples

    def __len__(self) -> int:
        return len(self.examples)

    def item(self, index: int) -> tuple[Image, ...]:
        return self.examples[index].images


def _expand_order(sources: np.ndarray, order: np.ndarray, num_sources: int) -> np.ndarray:
    """Turns an `order` of sources into one of tokenized examples, of which a source may have none or several.
    `sources` is the source of each tokenized example, ascending.

    With sources [0, 0, 1], the order [1, 0] becomes [2, 0, 1].
    """
    source_starts = np.searchsorted(sources, np.arange(num_sources + 1))
    counts = np.diff(source_starts)[order]

    # A source's examples are consecutive both in `sources` and in the result, so one shift maps them all.
    result_starts = np.cumsum(counts) - counts
    shifts = np.repeat(source_starts[order] - result_starts, counts)
    return shifts + np.arange(len(shifts))


def encode_prompt(
    tokenizer: PreTrainedTokenizerBase, messages: Messages, tools: Tools = None, **template_kwargs: Any
) -> tuple[int, ...]:
    """Token ids of `messages` with the generation prompt."""
    return tuple(encode(tokenizer, render(tokenizer, messages, as_prompt=True, tools=tools, **template_kwargs)))


def tokenize_example(
    tokenizer: PreTrainedTokenizerBase, example: Example, stop_token_ids: Sequence[int] = ()
) -> TokenizedExample:
    """Tokenizes one example. `stop_token_ids` end a completion, besides the tokenizer's EOS. Raises DataError if it
    does not become exactly one sequence."""
    conventions = TokenConventions.probe(tokenizer, stop_token_ids)
    rendered = _render_chunk(tokenizer, 0, [example], conventions, mask_history=False)
    chunk = _encode_chunk(tokenizer, rendered)

    if chunk.encoded.straddles_D.any():
        raise make_boundary_error(example)
    if len(chunk.example_D) != 1:
        hint = "the chat template changes earlier turns; keep one assistant turn per example"
        raise DataError(example.where, f"becomes {len(chunk.example_D)} sequences of tokens", hint=hint)
    return TokenizedExample(chunk.encoded.ids_N, chunk.encoded.labels_N, example.where, images=example.images)


def tokenize_all(
    tokenizer: PreTrainedTokenizerBase, examples: Sequence[Example], *, max_length: int, over_long: str, **options: Any
) -> TokenizedData:
    """Tokenizes `examples` in memory. Long ones are dropped, truncated or rejected; long plain text is chunked.
    `options` are further fields of `TokenizeOptions`. Raises DataError if no supervised token is left."""
    shards = list(tokenize_shards(tokenizer, examples, TokenizeOptions(max_length, over_long, **options)))
    locations = RowLocations.from_strings(example.where for example in examples)
    return TokenizedData.from_shards(shards, locations, max_length=max_length, examples=examples)


def tokenize_shards(
    tokenizer: PreTrainedTokenizerBase,
    examples: Sequence[Example],
    options: TokenizeOptions,
    breaks: Container[int] = (),
) -> Iterator[TokenShard]:
    """Tokenizes `examples` and yields one shard per chunk; a new chunk starts at each index in `breaks`. Raises
    DataError for an example that cannot be tokenized exactly or that violates the options."""
    with ProgressCounter("tokenize", len(examples), unit="examples") as counter:
        for stop, shard in tokenize_chunks(tokenizer, examples, options, PlaceholderCheck(tokenizer), breaks=breaks):
            yield shard
            counter.update(stop)


def tokenize_chunks(
    tokenizer: PreTrainedTokenizerBase,
    examples: Sequence[Example],
    options: TokenizeOptions,
    check: PlaceholderCheck,
    *,
    first: int = 0,
    breaks: Container[int] = (),
) -> Iterator[tuple[int, TokenShard]]:
    """Tokenizes `examples` a chunk at a time, and yields the index after each chunk's last example with its shard.
    `first` is the index of the first example in the whole dataset."""
    conventions = TokenConventions.probe(tokenizer, options.stop_token_ids)
    conventions = replace(conventions, mask_after_eos=options.mask_after_eos)
    render_chunk = partial(_render_chunk, mask_history=options.mask_history, max_length=options.max_length)
    encode_chunk = partial(_encode_chunk, tokenizer, max_length=options.max_length)

    # Rendering is Python, and a fast tokenizer releases the GIL: so a chunk is encoded while the next is rendered.
    chunks = _iter_chunks(examples, check, first, breaks)
    rendered = (render_chunk(tokenizer, start, chunk, conventions) for start, chunk in chunks)
    for chunk in map_in_background(rendered, encode_chunk):
        stop = chunk.first + len(chunk.examples)
        yield stop, apply_max_length(chunk, options, bos=tokenizer.bos_token_id)


def map_in_background(items: Iterable[_Item], work: Callable[[_Item], _Result]) -> Iterator[_Result]:
    """`map` that runs `work` in a thread while the next item is produced; it pays off if `work` releases the GIL. At
    most two items are in memory. An error from `items` is raised after the results of the earlier items."""
    iterator = iter(items)
    pending = list[Future[_Result]]()
    with ThreadPoolExecutor(1) as executor:
        while True:
            try:
                pending.append(executor.submit(work, next(iterator)))
            except StopIteration:
                break
            except Exception:
                # An earlier item may have an error too, and the first bad one is the one to report.
                yield from (future.result() for future in pending)
                raise
            if len(pending) > 1:
                yield pending.pop(0).result()
        yield from (future.result() for future in pending)


def _iter_chunks(
    examples: Sequence[Example], check: PlaceholderCheck, first: int, breaks: Container[int]
) -> Iterator[tuple[int, list[Example]]]:
    """Yields chunks of `examples`, each with the index of its first example."""
    chunk: list[Example] = []
    num_chars = 0
    for example in examples:
        check.add(example)
        chunk.append(example)
        num_chars += example.num_chars + IMAGE_CHARS * len(example.images)

        is_full = len(chunk) >= CHUNK_EXAMPLES or num_chars >= CHUNK_CHARS
        if is_full or first + len(chunk) in breaks:
            yield first, chunk
            first += len(chunk)
            chunk = []
            num_chars = 0

    if chunk:
        yield first, chunk


@dataclass(frozen=True)
class _RenderedChunk:
    """A chunk as text. `documents` pairs each document with the index of its example in `examples`."""

    first: int
    examples: list[Example]
    documents: list[tuple[int, Document]]


def _render_chunk(
    tokenizer: PreTrainedTokenizerBase,
    first: int,
    examples: list[Example],
    conventions: TokenConventions,
    *,
    mask_history: bool,
    max_length: int | None = None,
) -> _RenderedChunk:
    """Renders `examples` with the chat template, and splits them into documents of supervised and masked spans."""
    others = [example for example in examples if example.question is None]
    turns = iter(render_turns(tokenizer, others, mask_history=mask_history))
    make_prompt = cache(lambda question: DecisionPrompt(tokenizer, pose_question(tokenizer, question)))

    documents: list[tuple[int, Document]] = []
    for index, example in enumerate(examples):
        if example.question is None:
            own = make_documents(example, next(turns), conventions)
        else:
            own = [make_prompt(example.question).make_document(example)]
        for document in own:
            if example.text is None:  # long plain text is cut into several examples later, so all of it is needed
                document = _shorten(document, max_length)
            documents.append((index, document))
    return _RenderedChunk(first, examples, documents)


def _shorten(document: Document, max_length: int | None) -> Document:
    """Cuts spans that are far longer than `max_length` tokens could be; encoding them would take gigabytes."""
    if max_length is None:
        return document
    max_chars = max(MIN_CUT_CHARS, MAX_TOKEN_CHARS * max_length)
    if all(len(span.text) <= max_chars for span in document):
        return document
    return tuple(replace(span, text=span.text[:max_chars]) for span in document)


def _encode_chunk(
    tokenizer: PreTrainedTokenizerBase, rendered: _RenderedChunk, *, max_length: int | None = None
) -> EncodedChunk:
    """Encodes the documents of `rendered`, and takes their image tokens out of the loss."""
    try:
        encoded = encode_documents(tokenizer, [document for _, document in rendered.documents])
    except TypeError:
        # The tokenizer does not say which text it rejects, so look for the row.
        for index, document in rendered.documents:
            if not all(_is_valid_text(span.text) for span in document):
                hint = "`\\ud800` to `\\udfff` are valid only in pairs; write the data again as UTF-8"
                where = rendered.examples[index].where
                raise DataError(where, "holds half of a surrogate pair, which is not valid text", hint=hint) from None
        raise

    example_D = np.fromiter((index for index, _ in rendered.documents), np.int64, len(rendered.documents))
    images = mask_images(tokenizer, [rendered.examples[index] for index in example_D], encoded, max_length=max_length)
    return EncodedChunk(rendered.examples, rendered.first, example_D, encoded, images)


def _is_valid_text(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True
