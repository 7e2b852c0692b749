"""Runs all of a job's tasks on one loaded model."""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from inspect import signature
from typing import TYPE_CHECKING, Any, TypeVar

import numpy as np

from lmray.common.logs import get_logger
from lmray.components.tasks._labels import LabelTask
from lmray.components.tasks.base import ScoredExample, Task
from lmray.components.tasks.decision import Decision
from lmray.components.tasks.episodes import Episodes
from lmray.components.tasks.refusals import Refusals
from lmray.components.tasks.retention import Retention
from lmray.components.tasks.retrieval import Retrieval
from lmray.config.plugin_source import hash_code
from lmray.data.base import Example
from lmray.data.batching.batch import PackedSequence
from lmray.data.chat.contents import list_images
from lmray.data.label_counts import count_labels, describe_unmet
from lmray.data.question import PosedQuestion, format_choice
from lmray.data.reasoning import split_reasoning
from lmray.data.tokenization.decisions import DecisionPrompt, get_input, pose_question
from lmray.data.tokenization.tokenize import IGNORED, TokenizedExample, encode, encode_prompt
from lmray.errors import ConfigError, DataError
from lmray.evaluate.answer_shares import measure_answer_shares
from lmray.evaluate.completions import CompletionRecord, EngineFn, generate_completions, sample_evenly
from lmray.evaluate.decisions import (
    MIN_LOGPROB,
    DecisionTarget,
    LogprobsFn,
    calibrate,
    check_decisions_fit,
    compute_raw_confidences,
    ends_with_code,
    list_labels,
    read_next_logprobs,
    warn_of_unknown_labels,
)
from lmray.evaluate.episodes import EpisodeTarget, find_episode_task, run_episodes
from lmray.evaluate.head_fit import ABSENT_BIAS
from lmray.evaluate.hosted.usage import ServerUsage
from lmray.evaluate.loss import example_losses
from lmray.evaluate.out_of_memory import halve_batch_on_oom
from lmray.evaluate.result_cache import ResultCache
from lmray.evaluate.retention import tokenize_retention
from lmray.evaluate.retrieval import RetrievalScores, score_retrieval
from lmray.inference.output.responses import encode_answer_opening
from lmray.job import EvaluateArgs
from lmray.job.inputs import list_inputs
from lmray.models.loading.load import get_pad_token_id, get_stop_token_ids
from lmray.models.pooling.head import DecisionHead
from lmray.models.pooling.pooler import Pooler
from lmray.models.rope import get_max_positions
from lmray.store.artifacts.evaluations import SCORING_RULES
from lmray.store.metrics.progress_state import ProgressCallback, ignore_progress
from lmray.store.storage.files import sha256_json

if TYPE_CHECKING:
    import torch
    from transformers import PreTrainedTokenizerBase

T = TypeVar("T")
LOSSES = "losses"
"""Result cache key of the output of `example_losses`."""
LAST_LOSSES = "last losses"
"""Result cache key of the loss of each example's last supervised token. It is stored together with LOSSES."""
ARE_CUT_OFF = "cut off"
"""Result cache key of whether each completion ended at the token limit. It is stored together with the completions.
A cache without it gives no share of cut-off answers."""
MAX_LOSS_BATCH_SIZE = 8
"""The loss takes `evaluate.batch_size` sequences at once, up to this many: they are packed to the full length."""
TokenIds = tuple[int, ...]
LossesFn = Callable[..., list[tuple[float, int]]]
"""A function like `example_losses`."""
logger = get_logger(__name__)


@dataclass(frozen=True)
class EvalData:
    """The held-out evaluation data."""

    examples: Sequence[Example]
    rows: Sequence[PackedSequence]
    """The same examples, tokenized, for the loss."""
    train: Sequence[Example] = ()
    """The training examples, among whose documents an embedder searches."""
    pooler: Pooler | None = None
    sources: Sequence[int] = ()
    """For each tokenized example of `rows`, its index in `examples`. With it, a decision model's loss is that of its
    own question."""
    as_read: Sequence[Example] = ()
    """The examples as the data has them, if `examples` have got the system message of the targets' call."""
    unscored_labels: Sequence[str] = ()
    """The labels of which a plan has warned already that no scored row has them."""


@dataclass(frozen=True)
class TargetResult:
    """One target's metrics (`eval.*` or `base.*`) and completions."""

    metrics: dict[str, float]
    completions: tuple[CompletionRecord, ...]
    task_scores: tuple[tuple[Task, tuple[ScoredExample, ...]], ...] = ()
    """Each task with the per-example scores behind its metrics, in the same order for all targets."""
    question: PosedQuestion | None = None
    """The question of the task `decision`, with the calibration that was applied."""
    usage: ServerUsage | None = None
    """For a chat server, its replies and tokens."""


@dataclass(frozen=True)
class ModelEvaluator:
    """Runs a loaded model for the tasks, caching its outputs."""

    model: torch.nn.Module
    tokenizer: PreTrainedTokenizerBase
    adapter: str | None
    """Handle of the attached adapter; None for the base model."""
    shots: Sequence[Example]
    """Few-shot examples."""
    device: str
    threads: int
    progress: ProgressCallback
    cache: ResultCache
    loss_batch_size: int = MAX_LOSS_BATCH_SIZE
    """Sequences per forward pass of a loss."""
    losses_fn: LossesFn = example_losses
    engine: EngineFn | None = None
    """Generates in place of the native engine on `model`."""
    shares_prefixes: bool = False
    """Whether forward passes compute the common prefix of their examples once."""
    _known_logprobs: dict[tuple[TokenIds, TokenIds], list[float]] = field(default_factory=dict)
    """What the model has answered so far, by the codes of the choices and the prompt."""

    def compute_losses(self, rows: Sequence[PackedSequence], key: str = LOSSES) -> list[tuple[float, int]]:
        compute = partial(
            self._with_prefix_sharing(self.losses_fn),
            self.model,
            rows,
            pad_token_id=get_pad_token_id(self.tokenizer),
            device=self.device,
        )
        # A caller's own `losses_fn` need not know this argument.
        if key == LOSSES and "on_last_losses" in signature(self.losses_fn).parameters:
            compute = partial(compute, on_last_losses=lambda losses: self.cache.values.update({LAST_LOSSES: losses}))
        with _with_adapter(self.model, self.adapter):
            losses = self._run_cached(key, compute, phase="loss", total=len(rows), batch_size=self.loss_batch_size)
        return [(loss, count) for loss, count in losses]

    def compute_retention_losses(self, task: Retention) -> list[tuple[float, int]]:
        max_positions = get_max_positions(self.model.config)
        stop_token_ids = get_stop_token_ids(self.model, self.tokenizer)  # type: ignore[arg-type]
        sequences = tokenize_retention(task, self.tokenizer, max_positions=max_positions, stop_token_ids=stop_token_ids)
        digest = sha256_json([item.input_ids.tolist() for item in sequences])
        return self.compute_losses([(item,) for item in sequences], f"retention {digest[:16]}")

    def generate(self, examples: Sequence[Example], args: EvaluateArgs) -> list[str]:
        """Completions for `examples`."""

        def compute(*, batch_size: int, progress: Callable[[int], None]) -> list[str]:
            return generate_completions(
                self.model,
                self.tokenizer,
                examples,
                args.model_copy(update={"batch_size": batch_size}),
                adapter=self.adapter,
                shots=self.shots,
                threads=self.threads,
                progress=progress,
                engine=self.engine,
                on_cut_off=lambda are_cut_off: self.cache.values.update({ARE_CUT_OFF: are_cut_off}),
            )

        return self._run_cached(
            "answers",
            compute,
            phase="completions",
            total=len(examples),
            batch_size=args.batch_size,
            runs_here=self.engine is None,
        )

    def score_choices(self, task: Task, examples: Sequence[Example], *, batch_size: int) -> list[dict[str, float]]:
        """Log-likelihood of each choice of each example."""
        items = [(example, task.choices(example)) for example in examples]
        options = [choices for _, choices in items]
        key = f"choices {task.name} {sha256_json(options)[:16]}"
        compute = partial(
            choice_log_likelihoods,
            self.model,
            self.tokenizer,
            items,
            shots=self.shots,
            device=self.device,
            losses_fn=self._with_prefix_sharing(self.losses_fn),
        )
        total = sum(map(len, options))
        with _with_adapter(self.model, self.adapter):
            likelihoods = self._run_cached(key, compute, phase="choices", total=total, batch_size=batch_size)
        return [dict(zip(choices, values, strict=True)) for choices, values in zip(options, likelihoods, strict=True)]

    def read_choice_logprobs(
        self, prompt: DecisionPrompt, examples: Sequence[Example], logprobs_fn: LogprobsFn
    ) -> list[list[float]]:
        """For each example, the log-probability of each code of `prompt`."""
        prompts = [prompt.encode(get_input(example)) for example in examples]
        check_decisions_fit(examples, prompts, get_max_positions(self.model.config))
        key = f"decisions {sha256_json([prompts, prompt.token_ids])[:16]}"
        read = partial(self._read_logprobs, prompts, prompt.token_ids, logprobs_fn, phase="decisions")
        return self.cache.get_or_compute(key, read)

    def compute_choice_losses(
        self, examples: Sequence[TokenizedExample], codes: Sequence[int], logprobs_fn: LogprobsFn
    ) -> list[tuple[float, int]]:
        """`compute_losses` for examples that pass `ends_with_code`. `read_choice_logprobs` then needs no pass of its
        own for their prompts."""

        def compute() -> list[tuple[float, int]]:
            prompts = [example.input_ids[:-1].tolist() for example in examples]
            raw = self._read_logprobs(prompts, codes, logprobs_fn, phase="loss")
            columns = {code: index for index, code in enumerate(codes)}
            pairs = zip(examples, raw, strict=True)
            losses = [-logprobs[columns[int(example.labels[-1])]] for example, logprobs in pairs]
            self.cache.values[LAST_LOSSES] = losses
            return [(loss, 1) for loss in losses]

        return [(loss, count) for loss, count in self.cache.get_or_compute(LOSSES, compute)]

    def _read_logprobs(
        self, prompts: Sequence[Sequence[int]], codes: Sequence[int], logprobs_fn: LogprobsFn, *, phase: str
    ) -> list[list[float]]:
        """For each prompt, the log-probabilities of `codes` as its next token. The model runs once for each prompt."""
        codes = tuple(codes)
        keys = [(codes, tuple(prompt)) for prompt in prompts]
        missing = [key for key in dict.fromkeys(keys) if key not in self._known_logprobs]

        def run(batch_size: int) -> list[list[float]]:
            self.progress(phase, 0, len(missing))
            return self._with_prefix_sharing(logprobs_fn)(
                self.model,
                [list(prompt) for _, prompt in missing],
                codes,
                batch_size=batch_size,
                pad_token_id=get_pad_token_id(self.tokenizer),
                device=self.device,
                progress=lambda done: self.progress(phase, done, len(missing)),
            )

        if missing:
            runs_here = logprobs_fn is read_next_logprobs
            with _with_adapter(self.model, self.adapter):
                computed = self.fit_batch(run, self.loss_batch_size, phase=phase, runs_here=runs_here)
            self._known_logprobs.update(zip(missing, computed, strict=True))
        return [self._known_logprobs[key] for key in keys]

    def read_head_logprobs(
        self, pooler: Pooler, head: DecisionHead, examples: Sequence[Example], *, batch_size: int
    ) -> list[list[float]]:
        """For each example, the log-probability of each output of an embedder's `head`."""
        inputs = head.encode(pooler.encoder, [get_input(example) for example in examples])
        if num_cut := sum(one.is_truncated for one in inputs):
            logger.warning(f"decision: {num_cut} of {len(inputs)} inputs are truncated to the embedder's length")

        def compute(*, batch_size: int, progress: Callable[[int], None]) -> list[list[float]]:
            embeddings_ED = pooler.pool_inputs(
                self.model, inputs, batch_size=batch_size, device=self.device, progress=progress
            )
            return head.compute_logprobs(embeddings_ED.float().cpu().numpy()).tolist()

        weights = hashlib.sha256(head.weight_CD.tobytes() + head.bias_C.tobytes()).hexdigest()
        key = f"decisions {sha256_json([[one.ids for one in inputs], weights])[:16]}"
        with _with_adapter(self.model, self.adapter):
            raw = self._run_cached(key, compute, phase="decisions", total=len(inputs), batch_size=batch_size)

        # A choice without a training row is impossible. As a merely unlikely one, it would decide the temperature.
        return np.where(head.bias_C <= ABSENT_BIAS, -np.inf, raw).tolist()

    def run_episodes(
        self, task: Episodes, examples: Sequence[Example], target: EpisodeTarget, *, batch_size: int
    ) -> list[dict[str, Any]]:
        """The result of `lmray.evaluate.episodes.run_episodes`."""
        options: Any = {"adapter": self.adapter, "device": self.device}
        compute = partial(run_episodes, task, self.model, self.tokenizer, examples, target, threads=self.threads)
        total = len(examples) * task.num_episodes
        # No other part of the cache's key covers the user's code, or the columns that the environment reads.
        code = [hash_code(one.source) for one in list_inputs(task) if one.category == "code"]
        columns = json.dumps([dict(example.columns) for example in examples], default=str)
        key = f"episodes {sha256_json([columns, code, SCORING_RULES])[:16]}"
        return self._run_cached(
            key,
            partial(compute, **options),
            phase="episodes",
            total=total,
            batch_size=batch_size,
            runs_here=target.run_workload is None,
        )

    def run_benchmarks(self, task: Task, *, batch_size: int) -> dict[str, float]:
        """The metrics of a task that runs the model itself."""

        def run(size: int) -> dict[str, float]:
            # Each attempt disables the adapter anew, since an engine may have enabled it when it ended.
            with _with_adapter(self.model, self.adapter):
                return task.run(self.model, self.tokenizer, batch_size=size)

        self.progress("benchmarks", 0, 1)
        metrics = self.fit_batch(run, batch_size, phase="benchmarks")
        self.progress("benchmarks", 1, 1)
        return metrics

    def fit_batch(self, compute: Callable[[int], T], batch_size: int, *, phase: str, runs_here: bool = True) -> T:
        """What `compute` returns for `batch_size`, or for a smaller size after running out of memory.

        Only passes that this process runs alone are repeated. A caller's own functions may be collective, or call an
        engine: so `runs_here` must be true, and `losses_fn` the default."""
        if runs_here and self.losses_fn is example_losses:
            return halve_batch_on_oom(compute, batch_size, phase=phase)
        return compute(batch_size)

    def _with_prefix_sharing(self, compute: Callable[..., T]) -> Callable[..., T]:
        """A caller's own function need not know the argument, so it is passed only if the caller has asked for it."""
        return partial(compute, shares_prefixes=True) if self.shares_prefixes else compute

    def _run_cached(
        self, key: str, compute: Callable[..., Any], *, phase: str, total: int, batch_size: int, runs_here: bool = True
    ) -> Any:
        """The output cached under `key`, or else that of `compute`, whose progress is reported as `phase`. See
        `fit_batch` for the other arguments."""

        def run(size: int) -> Any:
            self.progress(phase, 0, total)
            return compute(batch_size=size, progress=lambda done: self.progress(phase, done, total))

        return self.cache.get_or_compute(key, lambda: self.fit_batch(run, batch_size, phase=phase, runs_here=runs_here))


def reads_answers(tasks: Sequence[Task]) -> bool:
    """Whether a task scores what the model answers in a conversation."""
    return any(task.generates or isinstance(task, Refusals) for task in tasks)


def check_tasks(tasks: Sequence[Task], examples: Sequence[Example]) -> None:
    """Raise DataError if `examples` lack what a task needs, and the errors of `Task.check`. Needs no model."""
    text = next((example.where for example in examples if example.text is not None), None)
    decision = next((example.where for example in examples if example.question is not None), None)
    for task in tasks:
        task.check()
        if task.needs in ("answers", "choices", "episodes") and decision is not None:
            hint = "the task `decision` reports accuracy, macro F1 and calibration"
            raise DataError(decision, f"is a decision, which the task `{task.name}` cannot score", hint=hint)
        if task.needs in ("answers", "choices", "episodes") and text is not None:
            hint = "plain text only supports loss and perplexity: `tasks: [loss]`"
            raise DataError(text, f"has no reference answer for the task `{task.name}`", hint=hint)
        task.for_examples(examples)
        if task.needs == "choices":
            for example in examples:
                task.choices(example)


def evaluate_model(
    model: torch.nn.Module,
    tokenizer: PreTrainedTokenizerBase,
    held_out: EvalData,
    args: EvaluateArgs,
    *,
    adapter: str | None,
    prefix: str = "eval",
    loss: float | None = None,
    loss_batch_size: int | None = None,
    shots: Sequence[Example] = (),
    device: str = "cpu",
    threads: int = 1,
    progress: ProgressCallback = ignore_progress,
    cache: ResultCache | None = None,
    losses_fn: LossesFn | None = None,
    engine: EngineFn | None = None,
    decisions: DecisionTarget | None = None,
    episodes: EpisodeTarget | None = None,
    shares_prefixes: bool = False,
) -> TargetResult:
    """Run the tasks of `args`. With `adapter=None`, evaluates the base model even if an adapter is attached.

    `loss` is the held-out loss if already known. The loss never uses few-shot examples, from which the model could
    copy. Outputs in `cache` are not recomputed. A judge's scores are left to `lmray.evaluate.judging`. With
    `shares_prefixes`, a forward pass computes the common prefix of its examples once, where that is exact.
    """
    size = loss_batch_size or min(args.batch_size, MAX_LOSS_BATCH_SIZE)
    evaluator = ModelEvaluator(
        model,
        tokenizer,
        adapter,
        shots,
        device,
        threads,
        progress,
        cache or ResultCache(),
        size,
        losses_fn or example_losses,
        engine,
        shares_prefixes,
    )
    tasks = [task.for_examples(held_out.examples) for task in args.tasks]

    scores = _score_losses(evaluator, tasks, held_out, loss, decisions or DecisionTarget())
    examples = sample_evenly(held_out.examples, args.max_examples)
    records, scored = _score_examples(evaluator, tasks, examples, args)
    scores += scored
    shares = _measure_shares(evaluator, tasks, examples, records)
    question = None
    for task in tasks:
        if isinstance(task, Decision) and examples:  # then no other task has records
            target = decisions or DecisionTarget()
            posed, raw = _read_decisions(evaluator, examples, target, held_out.pooler, batch_size=args.batch_size)
            records, items, question = score_decisions(task, examples, posed, raw, fits=target.fits_temperature)
            scores.append((task, items))
    if prefix != "base":  # the tuned model was scored on the same rows
        _warn_of_unmet_labels(tasks, records, held_out)
    if (episode_task := find_episode_task(tasks)) is not None and examples:
        assert episodes is not None
        results = evaluator.run_episodes(episode_task, examples, episodes, batch_size=args.batch_size)
        records = _add_transcripts(records or tuple(map(CompletionRecord.from_example, examples)), results)
        scores.append((episode_task, tuple(ScoredExample("", "", result["scores"]) for result in results)))
    rankings = _score_retrieval_tasks(evaluator, tasks, held_out, args)
    scores += [(task, ranked.queries) for task, ranked in rankings]

    metrics = {f"{prefix}.{name}": value for task, items in scores for name, value in task.aggregate(items).items()}
    metrics |= {f"{prefix}.{name}": value for _, ranked in rankings for name, value in ranked.context.items()}
    for name, share in shares.items():
        metrics.setdefault(f"{prefix}.{name}", share)  # a plug-in may have a score of that name
    for task in tasks:
        if task.needs == "model":
            results = evaluator.run_benchmarks(task, batch_size=args.batch_size)
            metrics |= {f"{prefix}.{name}": value for name, value in results.items()}
    return TargetResult(metrics, records, tuple(scores), question)


def _measure_shares(
    evaluator: ModelEvaluator, tasks: Sequence[Task], examples: Sequence[Example], records: Sequence[CompletionRecord]
) -> dict[str, float]:
    """The shares of cut-off and unreadable completions; empty if the model has written none."""
    tasks = [task for task in tasks if task.needs == "answers"]
    if not tasks or not examples:
        return {}
    answers = [split_reasoning(record.answer)[1] for record in records]
    return measure_answer_shares(tasks, examples, answers, evaluator.cache.values.get(ARE_CUT_OFF))


def _warn_of_unmet_labels(tasks: Sequence[Task], records: Sequence[CompletionRecord], held_out: EvalData) -> None:
    """Accuracy and macro F1 can be perfect for a model that never gives a label which the scored rows lack."""
    labels = {label for task in tasks if isinstance(task, LabelTask) for label in task.labels}
    if labels:
        labels.update(count_labels(held_out.train))
    if records and records[0].confidence is not None:
        labels.update(records[0].log_likelihoods)
    labels.difference_update(held_out.unscored_labels)
    if unmet := describe_unmet(labels, [record.expected.strip() for record in records]):
        logger.warning(unmet)


def _score_losses(
    evaluator: ModelEvaluator, tasks: Sequence[Task], held_out: EvalData, loss: float | None, decisions: DecisionTarget
) -> list[tuple[Task, tuple[ScoredExample, ...]]]:
    """Each task that is a loss, with its sums and token counts. `loss` is the held-out loss if already known."""
    decides = any(isinstance(task, Decision) for task in tasks)
    scores: list[tuple[Task, tuple[ScoredExample, ...]]] = []
    for task in tasks:
        if task.needs == "loss" and held_out.rows and loss is not None:
            sums = [(loss, 1)]
        elif task.needs == "loss" and held_out.rows:
            sums = _compute_held_out_losses(evaluator, held_out, decisions, decides=decides)
        elif isinstance(task, Retention):
            sums = evaluator.compute_retention_losses(task)
        else:
            continue
        scores.append((task, tuple(ScoredExample("", "", {}, statistics=statistics) for statistics in sums)))
    return scores


def _compute_held_out_losses(
    evaluator: ModelEvaluator, held_out: EvalData, target: DecisionTarget, *, decides: bool
) -> list[tuple[float, int]]:
    """The summed loss and the number of supervised tokens of each example. `decides`: whether the task `decision`
    follows, which can then use the same pass."""
    question = held_out.examples[0].question if held_out.examples else None
    if question is None or held_out.pooler is not None:
        return evaluator.compute_losses(held_out.rows)

    # The rows are tokenized with the data's question, whose codes mean nothing to a model of another question.
    posed = pose_question(evaluator.tokenizer, question)
    if held_out.sources and target.trained is not None:
        prompt = target.make_prompt(evaluator.tokenizer, question)
        if replace(prompt.question, calibration=None) != posed:
            return _compute_own_question_losses(evaluator, held_out, target, prompt)

    if decides:
        codes = DecisionPrompt(evaluator.tokenizer, posed).token_ids
        examples = [example for row in held_out.rows for example in row]
        if all(ends_with_code(example, codes) for example in examples):
            return evaluator.compute_choice_losses(examples, codes, target.logprobs_fn or read_next_logprobs)
    return evaluator.compute_losses(held_out.rows)


def _compute_own_question_losses(
    evaluator: ModelEvaluator, held_out: EvalData, target: DecisionTarget, prompt: DecisionPrompt
) -> list[tuple[float, int]]:
    """The losses of a decision model under `prompt`, which asks the question that the model was trained on."""
    examples = [held_out.examples[index] for index in held_out.sources]
    for example in examples:
        if not example.assistant_only_loss:
            found = "has a loss over its question, and a target was trained on another question"
            raise DataError(example.where, found, hint="remove `assistant_only_loss: false`")

    labels = [format_choice(choice) for choice in prompt.question.choices]
    raw = evaluator.read_choice_logprobs(prompt, examples, target.logprobs_fn or read_next_logprobs)
    losses = []
    for example, logprobs in zip(examples, raw, strict=True):
        by_label = dict(zip(labels, logprobs, strict=True))
        losses.append((-by_label.get(example.completion, MIN_LOGPROB), 1))
    return losses


def _score_retrieval_tasks(
    evaluator: ModelEvaluator, tasks: Sequence[Task], held_out: EvalData, args: EvaluateArgs
) -> list[tuple[Task, RetrievalScores]]:
    """Each retrieval task with the scores of its queries; empty unless the model is an embedder or a reranker."""
    scores: list[tuple[Task, RetrievalScores]] = []
    for task in tasks:
        if isinstance(task, Retrieval) and held_out.pooler is not None:
            score = partial(
                score_retrieval,
                task,
                evaluator.model,
                held_out.pooler,
                held_out.examples,
                held_out.train,
                device=evaluator.device,
                progress=evaluator.progress,
                max_queries=args.max_examples,
            )
            scored = evaluator.fit_batch(
                lambda size, score=score: score(batch_size=size), args.batch_size, phase="retrieval"
            )
            scores.append((task, scored))
    return scores


def _score_examples(
    evaluator: ModelEvaluator, tasks: Sequence[Task], examples: Sequence[Example], args: EvaluateArgs
) -> tuple[tuple[CompletionRecord, ...], list[tuple[Task, tuple[ScoredExample, ...]]]]:
    """Generate completions and score choices; return the completions and each task's per-example scores."""
    tasks = [task for task in tasks if task.needs in ("answers", "choices")]
    if not tasks or not examples:
        return (), []
    texts = evaluator.generate(examples, args) if any(task.needs == "answers" for task in tasks) else []
    final_answers = [split_reasoning(text)[1] for text in texts]
    scores: list[tuple[Task, tuple[ScoredExample, ...]]] = []
    likelihoods: list[dict[str, float]] = [{} for _ in examples]
    for task in tasks:
        if task.needs == "choices":
            likelihoods = evaluator.score_choices(task, examples, batch_size=args.batch_size)
            scores.append((task, tuple(map(partial(_score_choices, task), examples, likelihoods))))
        elif not task.is_deferred:
            scores.append((task, tuple(map(partial(_score_completion, task), examples, final_answers))))
    texts = texts or [max(item, key=lambda choice: item[choice]) for item in likelihoods]
    per_example = zip(examples, texts, likelihoods, *(results for _, results in scores), strict=True)
    records = tuple(
        replace(
            CompletionRecord.from_example(example, text),
            scores={name: value for item in scored for name, value in item.scores.items()},
            log_likelihoods=values,
        )
        for example, text, values, *scored in per_example
    )
    return records, scores


def _read_decisions(
    evaluator: ModelEvaluator,
    examples: Sequence[Example],
    target: DecisionTarget,
    pooler: Pooler | None,
    *,
    batch_size: int,
) -> tuple[PosedQuestion, list[list[float]]]:
    """The question that the model is asked, and for each example the log-probabilities of its choices."""
    question = examples[0].question
    assert question is not None
    if pooler is None:
        prompt = target.make_prompt(evaluator.tokenizer, question)
        logprobs_fn = target.logprobs_fn or read_next_logprobs
        return prompt.question, evaluator.read_choice_logprobs(prompt, examples, logprobs_fn)

    if target.head is None or target.trained is None:
        hint = "`lmray new train FILE --model EMBEDDER` writes a job that gives an embedder one"
        raise ConfigError("evaluate.tasks", "has `decision`, and the model has no head to decide with", hint=hint)
    warn_of_unknown_labels(question, target.trained)
    return target.trained, evaluator.read_head_logprobs(pooler, target.head, examples, batch_size=batch_size)


def score_decisions(
    task: Decision, examples: Sequence[Example], posed: PosedQuestion, raw: Sequence[Sequence[float]], *, fits: bool
) -> tuple[tuple[CompletionRecord, ...], tuple[ScoredExample, ...], PosedQuestion]:
    """The record and the scores of each example, and the question as it was asked. See `calibrate` for the
    arguments."""
    question = examples[0].question
    assert question is not None
    logprobs, asked = calibrate(examples, posed, raw, fits=fits)

    labels = list_labels(question, asked)
    scored = tuple(map(partial(task.score_logprobs, labels=labels), examples, logprobs))
    records = []
    for example, item, values in zip(examples, scored, logprobs, strict=True):
        record = CompletionRecord.from_example(example, item.completion)
        by_label = {label: round(value, 6) for label, value in zip(labels, values, strict=True)}
        records.append(replace(record, scores=item.scores, log_likelihoods=by_label, confidence=math.exp(max(values))))

    if asked.calibration is not None:
        pairs = zip(records, compute_raw_confidences(raw), strict=True)
        records = [replace(record, raw_confidence=confidence) for record, confidence in pairs]
    return tuple(records), scored, asked


def _add_transcripts(
    records: Sequence[CompletionRecord], results: Sequence[dict[str, Any]]
) -> tuple[CompletionRecord, ...]:
    with_transcripts = []
    for record, result in zip(records, results, strict=True):
        reward = {name: value for name, value in result["scores"].items() if name == "episode_reward"}
        with_transcripts.append(replace(record, transcript=result["transcript"], scores=record.scores | reward))
    return tuple(with_transcripts)


def _score_completion(task: Task, example: Example, text: str) -> ScoredExample:
    return ScoredExample(example.completion, text, task.score(example, text), task.statistics(example, text))


def _score_choices(task: Task, example: Example, likelihoods: dict[str, float]) -> ScoredExample:
    best = max(likelihoods, key=lambda choice: likelihoods[choice])
    return ScoredExample(example.completion, best, task.score_choices(example, [*likelihoods.values()]))


def _with_adapter(model: torch.nn.Module, adapter: str | None) -> AbstractContextManager[object]:
    """A context in which an attached adapter is disabled if `adapter` is None."""
    if adapter is None and hasattr(model, "disable_adapter"):
        return model.disable_adapter()  # type: ignore[operator]
    return nullcontext()


def choice_log_likelihoods(
    model: torch.nn.Module,
    tokenizer: PreTrainedTokenizerBase,
    items: Sequence[tuple[Example, Sequence[str]]],
    *,
    shots: Sequence[Example] = (),
    batch_size: int = 16,
    device: str = "cpu",
    progress: Callable[[int], None] = lambda num_done: None,
    losses_fn: LossesFn = example_losses,
) -> list[list[float]]:
    """For each example, the summed log-likelihood in nats of each choice as the start of the completion, excluding the
    stop token. `shots` are few-shot examples; `progress` receives the number of scored choices."""
    rows = tokenize_choices(tokenizer, items, shots)
    order = sorted(range(len(rows)), key=lambda index: -len(rows[index]))  # batch similar lengths
    ordered = [(rows[index],) for index in order]
    pad = get_pad_token_id(tokenizer)
    losses = losses_fn(model, ordered, batch_size=batch_size, pad_token_id=pad, device=device, progress=progress)
    likelihoods = {index: -loss for index, (loss, _) in zip(order, losses, strict=True)}
    values = iter(likelihoods[index] for index in range(len(rows)))
    return [[next(values) for _ in choices] for _, choices in items]


def tokenize_choices(
    tokenizer: PreTrainedTokenizerBase, items: Sequence[tuple[Example, Sequence[str]]], shots: Sequence[Example]
) -> list[TokenizedExample]:
    """Each choice of each example after its prompt, with only the choice supervised."""
    few_shot = [message for shot in shots for message in shot.messages]
    rows = []
    for example, choices in items:
        messages = [*few_shot, *example.prompt]
        prompt = encode_prompt(tokenizer, messages, example.tools)
        images = list_images(messages)
        prompt += encode_answer_opening(tokenizer, prompt)
        for choice in choices:
            ids = encode(tokenizer, choice)
            labels = [IGNORED] * len(prompt) + ids
            rows.append(TokenizedExample(np.asarray([*prompt, *ids]), np.asarray(labels), images=images))
    return rows
