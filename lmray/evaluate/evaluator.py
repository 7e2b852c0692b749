"""Runs all of a job's tasks on one loaded model."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING

from lmray.data.base import Example
from lmray.data.batching.batch import Packed
from lmray.data.reasoning import split_reasoning
from lmray.errors import DataError
from lmray.evaluate.choices import choice_log_likelihoods
from lmray.evaluate.completions import Answer, generate_answers, sample_evenly
from lmray.evaluate.loss import example_losses
from lmray.evaluate.result_cache import KeptMeasures
from lmray.job import EvaluateArgs
from lmray.metrics.progress_state import Progress, untold
from lmray.models.loading.load import pad_token_id
from lmray.storage.files import sha256_json
from lmray.tasks.base import Scored, Task

if TYPE_CHECKING:
    import torch
    from transformers import PreTrainedTokenizerBase

LOSSES = "losses"
"""Result cache key of the output of `example_losses`."""


@dataclass(frozen=True)
class HeldOut:
    """The held-out evaluation data."""

    examples: Sequence[Example]
    rows: Sequence[Packed]
    """The same examples, tokenized, for the loss."""


@dataclass(frozen=True)
class Measured:
    """One target's metrics (`eval.*` or `base.*`) and completions."""

    metrics: dict[str, float]
    answers: tuple[Answer, ...]
    evidence: tuple[tuple[Task, tuple[Scored, ...]], ...] = ()
    """Each task with the per-example scores behind its metrics, in the same order for all targets."""


@dataclass(frozen=True)
class Asked:
    """Runs a loaded model for the tasks, caching its outputs."""

    model: torch.nn.Module
    tokenizer: PreTrainedTokenizerBase
    adapter: str | None
    """Handle of the attached adapter; None for the base model."""
    shots: Sequence[Example]
    """Few-shot examples."""
    device: str
    threads: int
    progress: Progress
    kept: KeptMeasures

    def losses(self, rows: Sequence[Packed]) -> list[tuple[float, int]]:
        """`example_losses` of `rows`."""
        with _with_adapter(self.model, self.adapter):
            losses = self.kept.once(
                LOSSES,
                lambda: example_losses(
                    self.model,
                    rows,
                    batch_size=8,
                    pad_token_id=pad_token_id(self.tokenizer),
                    device=self.device,
                    progress=self._start_progress("loss", len(rows)),
                ),
            )
        return [(loss, count) for loss, count in losses]

    def answers(self, examples: Sequence[Example], args: EvaluateArgs) -> list[str]:
        """Greedy completions for `examples`."""
        return self.kept.once(
            "answers",
            lambda: generate_answers(
                self.model,
                self.tokenizer,
                examples,
                args,
                adapter=self.adapter,
                shots=self.shots,
                threads=self.threads,
                progress=self._start_progress("completions", len(examples)),
            ),
        )

    def log_likelihoods(self, task: Task, examples: Sequence[Example], *, batch_size: int) -> list[dict[str, float]]:
        """Log-likelihood of each choice of each example."""
        items = [(example, task.choices(example)) for example in examples]
        options = [choices for _, choices in items]
        total, choices_digest = sum(map(len, options)), sha256_json(options)[:16]
        with _with_adapter(self.model, self.adapter):
            likelihoods = self.kept.once(
                f"choices {task.name} {choices_digest}",
                lambda: choice_log_likelihoods(
                    self.model,
                    self.tokenizer,
                    items,
                    shots=self.shots,
                    batch_size=batch_size,
                    device=self.device,
                    progress=self._start_progress("choices", total),
                ),
            )
        return [dict(zip(choices, values, strict=True)) for choices, values in zip(options, likelihoods, strict=True)]

    def benchmarks(self, task: Task, *, batch_size: int) -> dict[str, float]:
        """The metrics of a task that runs the model itself."""
        self.progress("benchmarks", 0, 1)
        with _with_adapter(self.model, self.adapter):
            metrics = task.run(self.model, self.tokenizer, batch_size=batch_size)
        self.progress("benchmarks", 1, 1)
        return metrics

    def _start_progress(self, phase: str, total: int) -> Callable[[int], None]:
        """Report the start of `phase` and return its progress callback."""
        self.progress(phase, 0, total)
        return lambda done: self.progress(phase, done, total)


def check_tasks(tasks: Sequence[Task], examples: Sequence[Example]) -> None:
    """Raise DataError if `examples` lack what a task needs, and the errors of `Task.check`. Needs no model."""
    text = next((example.where for example in examples if example.text is not None), None)
    for task in tasks:
        task.check()
        if task.needs in ("answers", "choices") and text is not None:
            hint = "plain text only supports loss and perplexity: `tasks: [loss]`"
            raise DataError(text, f"has no reference answer for the task `{task.name}`", hint=hint)
        task.for_examples(examples)
        for example in examples if task.needs == "choices" else ():
            task.choices(example)


def measure(
    model: torch.nn.Module,
    tokenizer: PreTrainedTokenizerBase,
    held_out: HeldOut,
    args: EvaluateArgs,
    *,
    adapter: str | None,
    prefix: str = "eval",
    loss: float | None = None,
    shots: Sequence[Example] = (),
    device: str = "cpu",
    threads: int = 1,
    progress: Progress = untold,
    kept: KeptMeasures | None = None,
) -> Measured:
    """Run every task of `args`. With `adapter=None`, evaluates the base model even if an adapter is attached.

    `loss` is the held-out loss if already known. The loss never uses few-shot examples, from which the model could
    copy. Outputs in `cache` are not recomputed.
    """
    evaluator = Asked(model, tokenizer, adapter, shots, device, threads, progress, kept or KeptMeasures())
    tasks = [task.for_examples(held_out.examples) for task in args.tasks]
    evidence: list[tuple[Task, tuple[Scored, ...]]] = []
    for task in tasks:
        if task.needs == "loss" and held_out.rows:
            sums = evaluator.losses(held_out.rows) if loss is None else [(loss, 1)]
            evidence.append((task, tuple(Scored("", "", {}, statistics=statistics) for statistics in sums)))
    answers, scored = _score_examples(evaluator, tasks, sample_evenly(held_out.examples, args.max_examples), args)
    metrics = {
        f"{prefix}.{name}": value
        for task, results in evidence + scored
        for name, value in task.aggregate(results).items()
    }
    for task in tasks:
        if task.needs == "model":
            results = evaluator.benchmarks(task, batch_size=args.batch_size)
            metrics |= {f"{prefix}.{name}": value for name, value in results.items()}
    return Measured(metrics, answers, tuple(evidence + scored))


def _score_examples(
    evaluator: Asked, tasks: Sequence[Task], examples: Sequence[Example], args: EvaluateArgs
) -> tuple[tuple[Answer, ...], list[tuple[Task, tuple[Scored, ...]]]]:
    """Generate completions and score choices; return the completions and each task's per-example scores."""
    tasks = [task for task in tasks if task.needs in ("answers", "choices")]
    if not tasks or not examples:
        return (), []
    texts: list[str] = []
    if any(task.needs == "answers" for task in tasks):
        texts = evaluator.answers(examples, args)
    final_answers = [split_reasoning(text)[1] for text in texts]
    evidence: list[tuple[Task, tuple[Scored, ...]]] = []
    likelihoods: list[dict[str, float]] = [{} for _ in examples]
    for task in tasks:
        if task.needs == "choices":
            likelihoods = evaluator.log_likelihoods(task, examples, batch_size=args.batch_size)
            evidence.append((task, tuple(map(_choice_scorer(task), examples, likelihoods))))
        else:
            evidence.append((task, tuple(map(_completion_scorer(task), examples, final_answers))))
    texts = texts or [max(item, key=lambda choice: item[choice]) for item in likelihoods]
    per_example = zip(examples, texts, likelihoods, *(results for _, results in evidence), strict=True)
    answers = tuple(
        Answer(
            example.prompt[-1]["content"] if example.prompt else "",
            example.answer,
            text,
            {name: value for item in scored for name, value in item.scores.items()},
            values,
        )
        for example, text, values, *scored in per_example
    )
    return answers, evidence


def _completion_scorer(task: Task) -> Callable[[Example, str], Scored]:
    return lambda example, text: Scored(example.answer, text, task.score(example, text), task.statistics(example, text))


def _choice_scorer(task: Task) -> Callable[[Example, dict[str, float]], Scored]:
    return lambda example, values: Scored(
        example.answer, max(values, key=lambda choice: values[choice]), task.score_choices(example, [*values.values()])
    )


def _with_adapter(model: torch.nn.Module, adapter: str | None) -> AbstractContextManager[object]:
    """A context in which an attached adapter is disabled if `adapter` is None."""
    if adapter is None and hasattr(model, "disable_adapter"):
        return model.disable_adapter()  # type: ignore[operator]
    return nullcontext()
