"""Generation of completions for held-out examples, and their files."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from lmray.data.base import Example
from lmray.data.chat.contents import IMAGE_MARK, list_images
from lmray.data.tokenization.tokenize import encode_prompt
from lmray.inference.engines.native import generate
from lmray.inference.output.responses import read_response
from lmray.job import EvaluateArgs
from lmray.models.loading.load import get_stop_token_ids
from lmray.models.precision import mixed_precision
from lmray.models.rope import get_max_positions
from lmray.store.storage.files import write_atomic
from lmray.store.upgrade.scoring import upgrade_answers

if TYPE_CHECKING:
    import torch
    from transformers import PreTrainedTokenizerBase

T = TypeVar("T")
EngineFn = Callable[..., list[list[int]]]
"""A function like `lmray.inference.engines.native.generate`."""


@dataclass(frozen=True)
class CompletionRecord:
    """A prompt with its reference, completion and scores: one line of `answers-LABEL.jsonl`."""

    prompt: str
    expected: str
    answer: str
    """The generated text, or the most likely choice if nothing was generated."""
    scores: dict[str, float] = field(default_factory=dict)
    log_likelihoods: dict[str, float] = field(default_factory=dict)
    """The log-likelihood of each choice, in nats."""
    images: tuple[str, ...] = ()
    """SHA-256 of each image in any turn of the prompt; see `lmray.evaluate.thumbnails`."""
    judge_replies: tuple[str, ...] = ()
    """The judge's reply; in a comparison two, with this completion as A and as B."""
    judge_failure: str = ""
    """Why the judge gave no score."""
    confidence: float | None = None
    """For a decision, the probability of `answer`."""
    transcript: str = ""
    """The turns of the example's first episode."""
    raw_confidence: float | None = None
    """For a decision of a model with a fitted temperature, `confidence` without that temperature."""

    def __post_init__(self) -> None:
        for name in ("images", "judge_replies"):
            object.__setattr__(self, name, tuple(getattr(self, name)))  # a list in JSON

    @classmethod
    def from_example(cls, example: Example, answer: str = "") -> CompletionRecord:
        """A record without scores. Its prompt is the last turn, with `<image>` for each image."""
        prompt = example.prompt[-1]["content"].replace(IMAGE_MARK, "<image>") if example.prompt else ""
        digests = tuple(image.digest for image in list_images(example.prompt))
        return cls(prompt, example.completion, answer, images=digests)

    @property
    def example_key(self) -> tuple[str, ...]:
        """Identifies the example across targets and runs."""
        return self.prompt, self.expected, *self.images


def completions_path(folder: Path, label: str) -> Path:
    """The file with the completions of target `label` in a run folder."""
    return folder / f"answers-{label}.jsonl"


def save_completions(completions: Sequence[CompletionRecord], path: Path) -> None:
    """Write one JSON line per completion."""
    optional = ("log_likelihoods", "images", "judge_replies", "judge_failure", "transcript")
    optional += ("confidence", "raw_confidence")
    lines = map(asdict, completions)
    compact = ({key: value for key, value in line.items() if key not in optional or value} for line in lines)
    write_atomic(path, "".join(json.dumps(line, ensure_ascii=False) + "\n" for line in compact))


def read_completions(folder: Path) -> dict[str, list[CompletionRecord]]:
    """The completions of every target in a run folder, by label."""
    return {path.stem.removeprefix("answers-"): _read_records(path) for path in sorted(folder.glob("answers-*.jsonl"))}


def _read_records(path: Path) -> list[CompletionRecord]:
    lines = [json.loads(line) for line in _read_lines(path)]
    return [CompletionRecord(**line) for line in upgrade_answers(lines, path)]


def _read_lines(path: Path) -> list[str]:
    """Split at line feeds only: `splitlines` also splits at U+2028 and others, which JSON leaves unescaped."""
    return [line for line in path.read_text(encoding="utf-8").split("\n") if line]


def sample_evenly(examples: Sequence[T], count: int | None) -> list[T]:
    """At most `count` evenly spaced items of `examples`."""
    if count is None or count >= len(examples):
        return list(examples)
    return [examples[index * len(examples) // count] for index in range(count)]


def _fit_limit(model: torch.nn.Module, prompt_tokens: int, max_new_tokens: int) -> int:
    """`max_new_tokens`, or less if the prompt leaves less of the model's context."""
    config = getattr(model, "config", None)  # with an engine, the model may be a placeholder
    context = None if config is None else get_max_positions(config)
    return max_new_tokens if context is None else min(max_new_tokens, context - prompt_tokens)


def generate_completions(
    model: torch.nn.Module,
    tokenizer: PreTrainedTokenizerBase,
    examples: Sequence[Example],
    args: EvaluateArgs,
    *,
    adapter: str | None,
    shots: Sequence[Example] = (),
    threads: int = 1,
    progress: Callable[[int], None] = lambda num_done: None,
    engine: EngineFn | None = None,
    on_cut_off: Callable[[list[bool]], None] = lambda are_cut_off: None,
) -> list[str]:
    """Completions for `examples`. `shots` are few-shot examples; `adapter` is an attached adapter's handle, or
    None for the base model; `progress` receives the number of finished completions. With an `engine`, `model` needs no
    weights. `on_cut_off` receives whether each completion ended at the token limit, or at the end of the context."""
    few_shot = [message for shot in shots for message in shot.messages]
    prompts = [encode_prompt(tokenizer, [*few_shot, *example.prompt], example.tools) for example in examples]
    images = [list_images([*few_shot, *example.prompt]) for example in examples]
    limits = [_fit_limit(model, len(prompt), args.max_new_tokens) for prompt in prompts]
    rows = [row for row, limit in enumerate(limits) if limit > 0]  # a prompt that fills the context gets no answer
    outputs = []
    if rows:
        with nullcontext() if engine else mixed_precision(model):
            outputs = (engine or generate)(
                model,
                [prompts[row] for row in rows],
                images=[images[row] for row in rows],
                stop_token_ids=get_stop_token_ids(model, tokenizer),  # type: ignore[arg-type]
                max_new_tokens=args.max_new_tokens,
                temperature=args.temperature,
                batch_size=args.batch_size,
                threads=threads,
                adapter=adapter,
                progress=progress,
            )
    by_row = dict(zip(rows, outputs, strict=True))
    generated = [by_row.get(row, []) for row in range(len(prompts))]
    are_cut_off = [len(ids) >= limit for ids, limit in zip(generated, limits, strict=True)]
    on_cut_off(are_cut_off)
    return [
        read_response(tokenizer, prompt, ids, is_complete=not is_cut_off).full_text
        for prompt, ids, is_cut_off in zip(prompts, generated, are_cut_off, strict=True)
    ]
