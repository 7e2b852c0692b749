"""A saved language or decision model in this process, which is prompted as in its training and its evaluation."""

from __future__ import annotations

import tempfile
from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from lmray.api.data import write_rows
from lmray.common.logs import get_logger
from lmray.config import Document, decode
from lmray.data.base import DataRow, Prompt
from lmray.data.base import Mapping as RowMapping
from lmray.data.cells.column_types import convert_row, convert_rows
from lmray.data.cells.text import list_names, read_input
from lmray.data.chat.template import SYSTEM, add_template_shims
from lmray.data.fields import has_field
from lmray.data.images.reader import has_image_processor
from lmray.data.mappings.columns import Columns
from lmray.data.mappings.decision import Decision
from lmray.data.mappings.preference import Preference
from lmray.data.mappings.text import Text
from lmray.data.prompts import PromptDataset, read_prompts
from lmray.data.question import PosedQuestion
from lmray.data.spec import PromptSource, PromptSpec
from lmray.data.tokenization.decisions import DecisionPrompt
from lmray.errors import ContextLengthError, DataError
from lmray.evaluate.decisions import read_next_logprobs
from lmray.generate.limits import tokenize_prompt
from lmray.inference.engines.base import SamplingParams
from lmray.inference.engines.native import sample
from lmray.inference.output.responses import read_response
from lmray.inference.protocol.decider import Decider
from lmray.inference.protocol.decisions import ChoiceAnswer, ChoiceQuestion, make_answer
from lmray.models.call import choose_max_tokens
from lmray.models.loading.load import get_stop_token_ids
from lmray.models.loading.opened import OpenedModel
from lmray.models.pooling.encoder import TextEncoder
from lmray.models.pooling.pooler import Pooler
from lmray.models.pooling.spec import read_pooling_spec
from lmray.models.precision import mixed_precision
from lmray.models.rope import get_max_positions
from lmray.store.metrics.display import display_progress
from lmray.store.storage.files import sha256_json

if TYPE_CHECKING:
    from transformers import PreTrainedModel

logger = get_logger(__name__)


class LocalModel:
    """Prompts a saved model in this process. The weights are loaded once the first prompts have proved valid.

    `origin` is what the model's artifact records of its training data.
    """

    def __init__(self, opened: OpenedModel, origin: Mapping[str, Any], *, device: str | None):
        self._opened = opened
        self._device = device or ("cuda" if torch.cuda.is_available() else "cpu")
        self._tokenizer = opened.load_tokenizer(chat=False)
        self._max_length = None if opened.saved.has_head else get_max_positions(opened.load_config())
        self._origin = origin

    @cached_property
    def _model(self) -> PreTrainedModel:
        return self._opened.load(device=self._device)

    @cached_property
    def _system_message(self) -> str | None:
        call = self._opened.saved.call
        return None if call is None else call.system_message

    @cached_property
    def _mappings(self) -> list[RowMapping]:
        """The mappings of the model's training data, as its artifact records them.

        Raises ConfigError for a plug-in that this program has not loaded, since a stored file must never import code.
        """
        where = f"the training data of {self._opened.saved}"
        recorded = self._origin.get("mappings", ())
        documents = [Document(where, {"source": "rows", "mapping": fields}) for fields in recorded]
        return [mapping for document in documents if (mapping := decode(PromptSource, document).mapping)]

    def generate(
        self,
        items: Sequence[object],
        *,
        max_tokens: int | None,
        temperature: float | None,
        seed: int | None,
        batch_size: int,
    ) -> list[str]:
        """A given `max_tokens` must fit behind every prompt. The default ends where the context does."""
        call = self._opened.saved.call
        limit = choose_max_tokens(call and call.max_answer_tokens) if max_tokens is None else max_tokens
        if temperature is None:
            temperature = call.scored_temperature if call else 0.0
        sampling = SamplingParams(max_tokens=limit, temperature=temperature, seed=seed)
        dataset = self._read_prompts(items)
        prompts = [row.prompt.with_system_message(self._system_message) for row in dataset]
        if self._system_message is None and self._origin.get("has_system_messages") and SYSTEM not in dataset.features:
            logger.warning("the training data had system messages and these prompts have none; pass lists of messages")

        tokenizer = copy(self._tokenizer)  # the shims are for these prompts only
        features = dataset.features if self._system_message is None else dataset.features | {SYSTEM}
        add_template_shims(tokenizer, features)

        inputs = []
        for number, prompt in enumerate(prompts, start=1):
            ids = tokenize_prompt(tokenizer, prompt)
            if isinstance(ids, DataError):
                raise ids
            self._check_length(number, len(ids), max_tokens or 1)
            room = limit if self._max_length is None else self._max_length - len(ids)
            fitted = replace(sampling, max_tokens=min(limit, room))
            inputs.append((ids, _seed_prompt(fitted, number), prompt.images))

        with mixed_precision(self._model), display_progress() as progress:
            outputs = sample(
                self._model,
                inputs,
                stop_token_ids=get_stop_token_ids(self._model, tokenizer),
                batch_size=batch_size,
                threads=torch.get_num_threads(),
                adapter="default" if self._opened.adapter else None,
                progress=lambda num_done: progress("generating", num_done, len(inputs)),
            )

        texts = []
        num_cut = 0
        for prompt, (ids, fitted, _), output in zip(prompts, inputs, outputs, strict=True):
            is_complete = len(output.token_ids) < fitted.max_tokens
            num_cut += not is_complete
            texts.append(self._decode(prompt, ids, output.token_ids, is_complete=is_complete))
        if num_cut:
            logger.warning(f"{num_cut} of {len(texts)} completions were cut off at max_tokens={limit} or the context")
        return texts

    def decide(self, items: Sequence[object], *, batch_size: int) -> list[ChoiceAnswer]:
        trained = PosedQuestion.from_folder(self._opened.adapter or self._opened.folder)
        assert trained is not None
        if all(isinstance(item, Mapping) for item in items):
            items = convert_rows(items, "prompt")
        texts = [self._read_decision_input(item, f"prompt {number}") for number, item in enumerate(items, start=1)]
        if self._opened.saved.has_head:
            logprobs = self._apply_head(texts, batch_size)
        else:
            logprobs = self._read_codes(texts, trained, batch_size)

        question = ChoiceQuestion.model_validate(trained.to_request())
        indices = range(len(trained.choices))
        return [ChoiceAnswer.model_validate(make_answer(question, row, indices, trained)) for row in logprobs]

    def _read_codes(self, texts: Sequence[str], trained: PosedQuestion, batch_size: int) -> Sequence[Sequence[float]]:
        """The log-probabilities that a language model gives the choices of each text."""
        prompt = DecisionPrompt(self._tokenizer, trained)
        encoded = []
        for number, text in enumerate(texts, start=1):
            encoded.append(prompt.encode(text))
            self._check_length(number, len(encoded[-1]), 1)

        model = self._model
        with display_progress() as progress:
            return read_next_logprobs(
                model,
                encoded,
                prompt.token_ids,
                batch_size=batch_size,
                pad_token_id=prompt.token_ids[0],  # padding is masked, so any token will do
                device=self._device,
                progress=lambda num_done: progress("deciding", num_done, len(encoded)),
                shares_prefixes=True,
            )

    def _apply_head(self, texts: Sequence[str], batch_size: int) -> Sequence[Sequence[float]]:
        """The log-probabilities that an embedder's head gives the choices of each text."""
        folder = self._opened.folder
        encoder = TextEncoder(read_pooling_spec(folder, "embed"), self._tokenizer)
        decider = Decider.from_folder(folder, encoder)
        assert decider is not None
        inputs = decider.head.encode(encoder, texts)
        for number, one in enumerate(inputs, start=1):
            if not one.ids:  # an empty text, and a tokenizer that adds no special tokens
                raise DataError(f"prompt {number}", "has no tokens to embed", hint="remove it")
        if num_cut := sum(one.is_truncated for one in inputs):
            logger.warning(f"{num_cut} of {len(inputs)} inputs were cut to {decider.max_length} tokens, as in training")

        model = self._model
        with display_progress() as progress:
            embeddings = Pooler(folder, encoder).pool_inputs(
                model,
                inputs,
                batch_size=batch_size,
                device=self._device,
                progress=lambda num_done: progress("deciding", num_done, len(inputs)),
            )
        return decider.compute_logprobs(embeddings.cpu().numpy()).tolist()

    def _read_decision_input(self, item: object, where: str) -> str:
        decisions = [mapping for mapping in self._mappings if isinstance(mapping, Decision)]
        if isinstance(item, str):
            self._check_takes_text(decisions)
            return read_input(DataRow(where, {"text": item}), ["text"])

        row = DataRow(where, convert_row(item, where))
        fitting = [mapping for mapping in decisions if row.value.keys() >= set(mapping.input_columns)]
        return read_input(row, (*fitting, *decisions, Decision())[0].input_columns)

    def _read_prompts(self, items: Sequence[object]) -> PromptDataset:
        """Reads `items` as a job reads a file of prompts, with their tools and images."""
        rows, mapping = self._make_rows(items)
        with tempfile.TemporaryDirectory(prefix="lmray-") as folder:
            file = write_rows(rows, Path(folder))
            source = PromptSource(source=str(file), mapping=mapping, image_folder=str(Path.cwd()))
            try:
                dataset = read_prompts(
                    PromptSpec(sources=(source,)), takes_images=has_image_processor(self._opened.folder)
                )
            except DataError as error:
                where = error.where.replace(f"{file}:", "prompt ")
                raise DataError(where, error.found, allowed=error.allowed, hint=error.hint) from None

        if len(dataset) != len(items):  # the completions would no longer line up with the prompts
            raise DataError(
                "prompts", f"{len(items) - len(dataset)} of them are blank or unusable", hint="remove those"
            )
        return dataset

    def _make_rows(self, items: Sequence[object]) -> tuple[list[dict[str, Any]], RowMapping | None]:
        """Returns `items` as rows, and the mapping that reads the rows. None leaves the format to be detected."""
        if all(isinstance(item, list | tuple) for item in items):
            return [{"messages": item} for item in items], None

        if all(isinstance(item, str) for item in items):
            self._check_takes_text(self._mappings)
            is_pretrained = bool(self._mappings) and all(isinstance(mapping, Text) for mapping in self._mappings)
            if is_pretrained or self._origin.get("plain_text") or not self._tokenizer.chat_template:
                return [{"text": item} for item in items], Text()
            return [{"prompt": item} for item in items], Columns()

        if not all(isinstance(item, Mapping) for item in items):
            types = ", ".join(sorted({type(item).__name__ for item in items}))
            allowed = "only texts, only lists of messages, or only dicts with the columns of the training data"
            raise DataError("prompts", f"holds items of type {types}", allowed=allowed)

        rows = convert_rows(items, "prompt")
        if rows[0].keys() >= {"role", "content"} and not self._mappings:
            raise DataError("prompts", "is one conversation", hint="put it into a list: `[messages]`")
        for mapping in self._mappings:
            if isinstance(mapping, Columns) and mapping.system and self._system_message is not None:
                rows = [_complete_system(row, mapping.system, self._system_message) for row in rows]
            if isinstance(mapping, Preference):
                rows = [_complete_pair(row, mapping) for row in rows]
        return rows, self._choose_mapping(DataRow("prompt 1", rows[0]))

    def _choose_mapping(self, row: DataRow) -> RowMapping | None:
        """Returns the first mapping of the training data that can read `row`.

        If no mapping can, this raises the first mapping's DataError. It returns None instead if the row has `messages`,
        or if the artifact records no mappings.
        """
        errors = []
        for mapping in self._mappings:
            try:
                mapping.to_prompt(row)
                return mapping
            except DataError as error:
                errors.append(error)
        if errors and "messages" not in row.value:
            raise errors[0]
        return None

    def _check_takes_text(self, mappings: Sequence[RowMapping]) -> None:
        """Raises DataError if a text alone would leave out a part of every prompt that the model was trained on."""
        needed = [_list_prompt_columns(mapping, with_system=self._system_message is None) for mapping in mappings]
        columns = min(needed, key=len, default=())
        if len(columns) > 1:
            found = f"are texts, but {self._opened.saved} was trained on the columns {', '.join(columns)}"
            row = ", ".join(f"{column!r}: ..." for column in columns)
            raise DataError("prompts", found, hint=f"pass a DataFrame, or rows like `[{{{row}}}]`")

    def _check_length(self, number: int, num_tokens: int, max_tokens: int) -> None:
        if self._max_length is not None and num_tokens + max_tokens > self._max_length:
            found = f"has {num_tokens:,} tokens, and its completion up to {max_tokens:,}"
            hint = "shorten it" if num_tokens >= self._max_length else "shorten it, or lower `max_tokens`"
            raise ContextLengthError(f"prompt {number}", found, allowed=f"{self._max_length:,} together", hint=hint)

    def _decode(self, prompt: Prompt, prompt_ids: Sequence[int], ids: Sequence[int], *, is_complete: bool) -> str:
        if prompt.text is not None:
            return str(self._tokenizer.decode(list(ids), skip_special_tokens=True))
        return read_response(self._tokenizer, prompt_ids, ids, is_complete=is_complete).full_text


def _seed_prompt(sampling: SamplingParams, number: int) -> SamplingParams:
    """Returns `sampling` with a separate seed for the prompt `number`, or unchanged if `sampling` has no seed.

    With one seed for all prompts, a repeated prompt would get the same sample each time.
    """
    if sampling.seed is None:
        return sampling
    digest = sha256_json([int(sampling.seed), number])
    return replace(sampling, seed=int(digest[:12], 16))


def _complete_pair(row: dict[str, Any], mapping: Preference) -> dict[str, Any]:
    """Adds placeholders for the chosen and rejected completions, which `mapping` needs in order to read a prompt.

    A row that has the mapping's `chosen` or `completion` column is returned unchanged.
    """
    if has_field(row, mapping.chosen) or has_field(row, mapping.completion):
        return row
    return row | {mapping.chosen: "unused", mapping.rejected: "unused"}


def _complete_system(row: dict[str, object], column: str, system_message: str) -> dict[str, object]:
    """Adds the system `column`, which a mapping requires, to a row that lacks it."""
    return row if has_field(row, column) else row | {column: system_message}


def _list_prompt_columns(mapping: RowMapping, *, with_system: bool) -> tuple[str, ...]:
    """The columns that every prompt is made of, for the mappings that can require several."""
    if isinstance(mapping, Decision):
        return mapping.input_columns
    if isinstance(mapping, Columns):
        system = mapping.system if with_system else None
        names = (system, *mapping.input_columns, *list_names(mapping.choices or ()), mapping.image)
    elif isinstance(mapping, Preference):
        names = (mapping.prompt, mapping.image)  # its system column is optional, and named even if the data has none
    else:
        names = ()
    return tuple(name for name in names if name)
