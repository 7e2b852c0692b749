"""The lengths of an evaluation's prompts and references, and the `max_new_tokens` that suits them."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from heapq import nlargest
from itertools import takewhile
from statistics import fmean
from typing import TYPE_CHECKING

from lmray.config.plugins import get_plugin
from lmray.data.base import Example
from lmray.data.chat.template import render
from lmray.data.reasoning import MARKER_TOKENS, MARKERS, has_channels, split_reasoning
from lmray.data.tokenization.tokenize import encode, encode_prompt
from lmray.evaluate.completions import sample_evenly
from lmray.inference.output.responses import get_response_format, join_reasoning
from lmray.job import EvaluateArgs

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

SAMPLE_SIZE = 100
"""Examples that are tokenized, so that a plan's time does not grow with the validation set."""
FAR_FACTOR = 4
"""A limit is far beyond the longest reference if it is more than this many times as long."""
SMALL_LIMIT = 32
"""A limit up to this one costs too little for a warning. `lmray new train` writes it for the shortest answers."""
LIMIT_MULTIPLE = 16


@dataclass(frozen=True)
class RowLength:
    """The token counts of one example. Its completion includes the reasoning and the stop token."""

    where: str
    prompt: int
    completion: int

    @property
    def total(self) -> int:
        return self.prompt + self.completion

    def fits(self, context: int | None) -> bool:
        return context is None or self.total <= context


@dataclass(frozen=True)
class Lengths:
    """Token counts of the examples that get a completion. A reference includes its stop token, but no reasoning."""

    mean_prompt: float
    common_prefix: int
    """The start of all prompts, such as few-shot examples, which an engine's prefix cache computes only once."""
    mean_reference: float
    longest_reference: int
    may_reason: bool
    """Whether reasoning may precede an answer, so that the references do not tell a completion's length."""
    longest_completion: int = 0
    """The longest reference with its reasoning, which a model that has learned the references writes first. Only the
    references that fit the context count."""
    shortest_prompt: int = 0
    longest_prompt: int = 0
    """The longest prompt that leaves room for an answer."""
    context: int | None = None
    too_long: RowLength | None = None
    """The longest row, if its prompt and reference exceed the context."""


def measure_lengths(
    tokenizer: PreTrainedTokenizerBase,
    held_out: Sequence[Example],
    args: EvaluateArgs,
    shots: Sequence[Example] = (),
    context: int | None = None,
) -> Lengths | None:
    """The lengths with the few-shot examples `shots`, for a model with the context length `context`; None if no task of
    `args` scores completions."""
    if not held_out or all(task.needs != "answers" for task in args.tasks):
        return None

    def count_reference_tokens(example: Example) -> int:
        return len(encode(tokenizer, example.completion)) + 1

    examples = held_out if args.max_examples is None else sample_evenly(held_out, args.max_examples)
    sample = sample_evenly(examples, SAMPLE_SIZE)
    # Bytes predict tokens better than characters do, if the references are in several scripts.
    longest = nlargest(SAMPLE_SIZE, examples, key=lambda example: len(example.completion.encode()))
    few_shot = [message for shot in shots for message in shot.messages]
    prompts = [encode_prompt(tokenizer, [*few_shot, *example.prompt], example.tools) for example in sample]
    common = takewhile(lambda tokens: len(set(tokens)) == 1, zip(*prompts, strict=False))
    rows = _measure_longest_rows(tokenizer, examples, shots)
    longest_row = max(rows, key=lambda row: row.total)
    prompt_lengths = [*map(len, prompts), *(row.prompt for row in rows)]

    return Lengths(
        mean_prompt=fmean(map(len, prompts)),
        common_prefix=len(list(common)),
        mean_reference=fmean(map(count_reference_tokens, sample)),
        longest_reference=max(map(count_reference_tokens, longest)),
        may_reason=any(map(_get_reasoning, [*shots, *sample])) or _invites_reasoning(tokenizer, sample[0]),
        longest_completion=max((row.completion for row in rows if row.fits(context)), default=0),
        shortest_prompt=min(prompt_lengths),
        longest_prompt=max((length for length in prompt_lengths if context is None or length < context), default=0),
        context=context,
        too_long=None if longest_row.fits(context) else longest_row,
    )


def count_longest_completion(
    tokenizer: PreTrainedTokenizerBase, examples: Sequence[Example], context: int | None = None
) -> int:
    """The tokens of the longest reference that fits the `context` with its prompt, with reasoning and stop token."""
    rows = _measure_longest_rows(tokenizer, examples, ())
    return max((row.completion for row in rows if row.fits(context)), default=0)


def _measure_longest_rows(
    tokenizer: PreTrainedTokenizerBase, examples: Sequence[Example], shots: Sequence[Example]
) -> list[RowLength]:
    """The lengths of the examples with the longest completions, and of those with the longest prompts."""

    def get_completion(example: Example) -> str:
        return join_reasoning(_get_reasoning(example), example.completion)

    def weigh_prompt(example: Example) -> tuple[int, int]:
        return len(example.images), sum(len(turn["content"].encode()) for turn in example.prompt)

    by_completion = nlargest(SAMPLE_SIZE, enumerate(examples), key=lambda item: len(get_completion(item[1]).encode()))
    by_prompt = nlargest(SAMPLE_SIZE, enumerate(examples), key=lambda item: weigh_prompt(item[1]))
    few_shot = [message for shot in shots for message in shot.messages]
    rows = []
    for example in dict(by_completion + by_prompt).values():
        prompt = encode_prompt(tokenizer, [*few_shot, *example.prompt], example.tools)
        completion = encode(tokenizer, get_completion(example))
        rows.append(RowLength(example.where, len(prompt), len(completion) + 1))
    return rows


def count_room(args: EvaluateArgs, lengths: Lengths) -> int | None:
    """The highest limit that is of use and that `args.engine` accepts; None if there is no bound."""
    if args.engine is not None:  # it needs room for the whole limit after every prompt
        return min(args.engine.max_length, lengths.context or args.engine.max_length) - lengths.longest_prompt
    return None if lengths.context is None else lengths.context - lengths.shortest_prompt


def suggest_limit(longest: int) -> int:
    """A limit for references of up to `longest` tokens. A right answer may be longer, as JSON is with indentation."""
    return math.ceil(2 * longest / LIMIT_MULTIPLE) * LIMIT_MULTIPLE


def find_limit_warning(
    args: EvaluateArgs, lengths: Lengths | None, *, longest_trained: int = 0, flag: str | None = None
) -> str | None:
    """The warning if `args.max_new_tokens` is less than a right answer needs, or far more, or if a right answer
    exceeds the context.

    Args:
        longest_trained: The tokens of the longest completion that the model learns, and so may write.
        flag: The option of a command that also sets the limit, for the hint.
    """
    if lengths is None:
        return None
    if args.max_new_tokens < lengths.longest_completion:
        found = _describe_limit(args, lengths.longest_completion)
        hint = _describe_higher_limit(args, lengths, flag)
        return f"{found}, so right answers are cut off and score too low: {hint}"
    if (row := lengths.too_long) is not None:
        found = f"{row.where} has {row.total} tokens with its reference, and the model's context has {lengths.context}"
        hint = "shorten such rows, or use a model with a longer context"
        return f"{found}, so its answer is cut off at any limit: {hint}"

    if lengths.may_reason:
        return None
    # A judge or a plug-in may well accept a long derivation of a short reference.
    if any(task.needs == "answers" and (task.is_deferred or get_plugin(type(task))) for task in args.tasks):
        return None

    longest = max(lengths.longest_reference, lengths.longest_completion, longest_trained)
    if args.max_new_tokens <= max(SMALL_LIMIT, FAR_FACTOR * longest):
        return None
    found = _describe_limit(args, longest)
    hint = _describe_better_limit(suggest_limit(longest), flag)
    return f"{found}, and an untuned model often writes up to the limit: {hint}"


def _describe_limit(args: EvaluateArgs, longest: int) -> str:
    return f"`evaluate.max_new_tokens` is {args.max_new_tokens}, but the longest reference has {longest} tokens"


def _describe_higher_limit(args: EvaluateArgs, lengths: Lengths, flag: str | None) -> str:
    longest = lengths.longest_completion
    room = count_room(args, lengths)
    if room is None:
        return _describe_better_limit(suggest_limit(longest), flag)
    if longest <= room:
        return _describe_better_limit(min(suggest_limit(longest), room), flag)

    # Only an engine leaves less room than a reference that fits the context.
    needed = lengths.longest_prompt + longest
    if lengths.context is None or needed <= lengths.context:
        return f"set `evaluate.engine.max_length={needed}` and `evaluate.max_new_tokens={longest}` in a job"
    return f"set `evaluate.engine=null` and `evaluate.max_new_tokens={longest}` in a job"


def _describe_better_limit(enough: int, flag: str | None) -> str:
    hint = f"set `evaluate.max_new_tokens={enough}`"
    if flag:
        hint += f" in a job, or `{flag} {enough}`"
    return hint


def _get_reasoning(example: Example) -> str:
    answer = example.messages[-1]
    return answer.get("reasoning_content") or split_reasoning(answer["content"])[0]


def _invites_reasoning(tokenizer: PreTrainedTokenizerBase, example: Example) -> bool:
    """Whether the chat template or the example's prompt has a place for reasoning."""
    prompt = render(tokenizer, example.prompt, as_prompt=True, tools=example.tools)
    # A template switches reasoning off by ending the prompt with an empty block.
    if prompt.rstrip().endswith(tuple(markers.close for markers in MARKERS)):
        return False
    if get_response_format(tokenizer) is not None:  # its responses have more parts than the answer
        return True
    text = f"{tokenizer.chat_template}{prompt}"
    return has_channels(text) or any(token in text for token in MARKER_TOKENS)
