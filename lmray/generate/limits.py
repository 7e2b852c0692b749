"""The token limits that a batch job leaves to its plan: `sampling.max_tokens` and `engine.max_length`."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from lmray.data.base import Prompt
from lmray.data.prompts import PromptDataset
from lmray.data.tokenization.tokenize import encode, encode_prompt
from lmray.errors import DataError
from lmray.generate.choices import ChosenValues
from lmray.generate.requests import RequestFile
from lmray.generate.teacher import TeacherPrompts
from lmray.inference.engines.base import DEFAULT_MAX_LENGTH
from lmray.job import BatchJob
from lmray.models.call import DEFAULT_MAX_TOKENS, ModelCall, choose_max_tokens

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

Prompts = PromptDataset | TeacherPrompts | RequestFile
MAX_TOKENS = "sampling.max_tokens"
MAX_LENGTH = "engine.max_length"
LENGTH_STEP = 256
TEMPLATE_TOKENS = 512
"""An allowance for what a chat template adds to a prompt that is not tokenized."""
IMAGE_TOKENS = 2048
"""An allowance for an image in a request, which only a worker decodes."""
BYTES_PER_TOKEN = 3
"""A low estimate, for a chat server whose tokenizer is unknown."""
_DATA_URL = re.compile(r'"data:[^"]*"')


def choose_limits(
    job: BatchJob,
    chosen: ChosenValues,
    prompts: Prompts,
    tokenizer: PreTrainedTokenizerBase | None = None,
    calls: Sequence[ModelCall] = (),
    context: int | None = None,
) -> None:
    """Adds the limits that `job` leaves open to `chosen`.

    Args:
        tokenizer: None for a chat server, which has no engine.
        calls: What the model and its adapters record.
        context: The model's context length.
    """
    needs_max_tokens = not isinstance(prompts, RequestFile) and chosen.is_open(job, MAX_TOKENS)
    needs_max_length = tokenizer is not None and chosen.is_open(job, MAX_LENGTH)
    job = chosen.apply(job)

    # The most tokens that a row can get.
    room = context
    if tokenizer is not None and not needs_max_length:
        room = job.engine.max_length
    elif cache_tokens := getattr(job.engine, "cache_tokens", None):
        room = min(cache_tokens, context or cache_tokens)

    if needs_max_tokens:
        assert not isinstance(prompts, RequestFile)
        chosen.add(MAX_TOKENS, *_choose_max_tokens(prompts.longest_reference, tokenizer, calls, room))

    if needs_max_length:
        assert tokenizer is not None
        if isinstance(prompts, RequestFile):
            rows = _estimate_requests(prompts, tokenizer, calls)
        else:
            rows = _measure_prompts(prompts, tokenizer, calls, chosen.values.get(MAX_TOKENS, job.sampling.max_tokens))
        chosen.add(MAX_LENGTH, *_choose_max_length(rows, room))


def _choose_max_tokens(
    reference: str, tokenizer: PreTrainedTokenizerBase | None, calls: Sequence[ModelCall], room: int | None
) -> tuple[int, str]:
    num_trained = max((call.max_answer_tokens or 0 for call in calls), default=0)
    if tokenizer is None:
        num_reference = len(reference.encode()) // BYTES_PER_TOKEN
    else:
        num_reference = len(encode(tokenizer, reference))

    limit = choose_max_tokens(max(num_trained, num_reference))
    if room is not None and limit >= room:
        return room - 1, f"a row may have no more than {room} tokens"
    if limit == DEFAULT_MAX_TOKENS:
        return limit, "no reference and no trained answer needs more"
    if num_trained >= num_reference:
        return limit, f"twice the longest answer that the version was trained on, of {num_trained} tokens"
    return limit, f"twice the longest reference, of about {num_reference} tokens"


def _choose_max_length(rows: Iterator[tuple[int, int]], room: int | None) -> tuple[int, str]:
    """`rows` has the tokens of each prompt, and the most tokens of its completion."""
    needed = 0
    num_too_long = 0
    for num_prompt, num_completion in rows:
        if room is not None and num_prompt >= room:
            num_too_long += 1
        needed = max(needed, num_prompt + num_completion)

    length = max(DEFAULT_MAX_LENGTH, math.ceil(needed / LENGTH_STEP) * LENGTH_STEP)
    if room is None or length <= room:
        return length, "it holds the longest prompt with its completion"
    reason = "the most that the model and its KV cache take"
    if num_too_long:
        reason += f", which is too little for {num_too_long} prompt(s)"
    return room, reason


def _measure_prompts(
    prompts: PromptDataset | TeacherPrompts,
    tokenizer: PreTrainedTokenizerBase,
    calls: Sequence[ModelCall],
    max_tokens: int,
) -> Iterator[tuple[int, int]]:
    """Leaves out the prompts that surely fit the default length, so that the driver tokenizes no short rows."""
    system_message = max(filter(None, (call.system_message for call in calls)), key=len, default=None)
    for row in prompts:
        prompt = row.prompt.with_system_message(system_message)
        max_bytes = len(ascii((prompt.messages, prompt.tools, prompt.text)))  # a token has at least one byte
        if not prompt.images and max_bytes + TEMPLATE_TOKENS + max_tokens <= DEFAULT_MAX_LENGTH:
            continue
        ids = tokenize_prompt(tokenizer, prompt)
        if not isinstance(ids, DataError):  # the worker reports it for this row
            yield len(ids), max_tokens


def _estimate_requests(
    requests: RequestFile, tokenizer: PreTrainedTokenizerBase, calls: Sequence[ModelCall]
) -> Iterator[tuple[int, int]]:
    """Only a worker's gateway renders a request. The JSON of its body has about as many tokens as its prompt."""
    default_tokens = choose_max_tokens(max((call.max_answer_tokens or 0 for call in calls), default=0))
    num_system = max((len(encode(tokenizer, call.system_message or "")) for call in calls), default=0)
    for index in range(len(requests)):
        if (body := requests[index].body) is None:
            continue
        limits = [body.get(name) for name in ("max_completion_tokens", "max_tokens", "max_output_tokens")]
        max_tokens = next((limit for limit in limits if isinstance(limit, int)), default_tokens)
        text, num_images = _DATA_URL.subn("", json.dumps(body, ensure_ascii=False))
        content = text.encode(errors="replace")
        allowance = num_system + num_images * IMAGE_TOKENS + TEMPLATE_TOKENS + max_tokens
        if len(content) + allowance > DEFAULT_MAX_LENGTH:
            yield len(encode(tokenizer, content.decode())), allowance


def tokenize_prompt(tokenizer: PreTrainedTokenizerBase, prompt: Prompt) -> tuple[int, ...] | DataError:
    """The prompt's token ids, or the tokenization error. Plain text gets the tokenizer's special tokens."""
    try:
        if prompt.text is not None:
            return tuple(tokenizer(prompt.text)["input_ids"])  # type: ignore[arg-type]
        return encode_prompt(tokenizer, prompt.messages, prompt.tools)
    except DataError as error:
        return error
    except Exception as error:  # templates are arbitrary code, and lone surrogates break tokenizers
        first = (str(error).strip().splitlines() or [type(error).__name__])[0]
        return DataError(prompt.where, f"cannot be tokenized: {first[:200]}")
