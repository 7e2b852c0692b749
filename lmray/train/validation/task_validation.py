"""Scores the model in training with the task of `train.metric_for_best_model`. Runs on every rank.

The code is that of the final evaluation, on a sample of its rows. Shapes: E examples, T tokens of a completion at most.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial

import torch
from peft import PeftModel

from lmray.common.heartbeat import HEARTBEAT
from lmray.common.logs import get_logger
from lmray.components.tasks.base import Task
from lmray.components.tasks.retrieval import Retrieval
from lmray.data.batching.batch import PackedDataset
from lmray.data.question import PosedQuestion
from lmray.evaluate.decisions import DecisionTarget, LogprobsFn, read_distributed_logprobs
from lmray.evaluate.evaluator import EvalData, ModelEvaluator, evaluate_model
from lmray.evaluate.loss import TokenLossesFn, distributed_example_losses
from lmray.evaluate.result_cache import ResultCache
from lmray.inference.engines.base import SamplingParams
from lmray.job import TrainJob
from lmray.models.kernels.lm_loss import Inputs, Labels, supervised_losses_and_logits
from lmray.models.precision import mixed_precision
from lmray.models.vision.image import Image
from lmray.train.guards.interrupts import StepAbortedError, throttle
from lmray.train.planning.pooling import VALIDATION_HEAD_ROWS, sample_head_rows
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.planning.task_validation import make_task_args, sample_corpus, sample_rows, shares_loss_pass
from lmray.train.saving.checkpoint import get_rng_state, set_rng_state
from lmray.train.step.micro_batches import MicroBatchCollator
from lmray.train.validation.head import embed_and_fit_head

MUTED_LOGGERS = ("lmray.evaluate.evaluator", "lmray.evaluate.decisions", "lmray.evaluate.retrieval")
"""They warn of the validation rows. The final evaluation says that once, so not every rank at every validation must."""


class TaskValidator:
    """Runs `task` on the same sample at each validation. It has no state that a checkpoint must hold."""

    def __init__(self, job: TrainJob, task: Task, prepared: PreparedTraining, collator: MicroBatchCollator):
        self._job = job
        self._collator = collator
        self._policy = collator.policy
        self._ctx = collator.ctx
        self._tokenizer = prepared.tokenizer
        self._adapter = "default" if isinstance(self._policy.model, PeftModel) else None

        corpus = []
        if isinstance(task, Retrieval):  # its file is read once, and on the rank that the final evaluation runs on
            corpus = self._ctx.broadcast_from_rank0(partial(sample_corpus, job, task, prepared))
            task = task.model_copy(update={"corpus": None})
        self._task = task.for_examples(prepared.scored_examples)  # with the labels that the sample lacks
        self._data = EvalData(sample_rows(job, prepared), (), corpus, prepared.pooler)

        # A run that was out of memory retries with a smaller micro-batch, and the task may have been the cause.
        batch_size = max(1, job.evaluate.batch_size * collator.micro_batch // job.micro_batch_size)
        if task.needs == "choices":  # these are passes like those of the validation loss, whose memory is planned
            batch_size = collator.micro_batch
        self._args = make_task_args(job, self._task).model_copy(update={"batch_size": batch_size})

        self._head_rows = sample_head_rows(prepared.examples.train, VALIDATION_HEAD_ROWS) if job.fits_head else None
        self._shared_rows = prepared.eval_sequences if shares_loss_pass(job, prepared) else None
        self._recorder: DecisionRecorder | None = None

    def record_loss_pass(self) -> TokenLossesFn | None:
        """What the validation loss should be computed with, if that spares the next `evaluate` a pass of its own."""
        question = self._data.examples[0].question
        if self._shared_rows is None or question is None:
            return None
        token_ids = DecisionTarget().make_prompt(self._tokenizer, question).token_ids
        self._recorder = DecisionRecorder(self._shared_rows, token_ids, self._collator)
        return self._recorder.compute_token_losses

    def evaluate(self, step: int) -> dict[str, float]:
        """The task's metrics after `step`. All ranks get those of rank 0, so that they stop and save together. Raises
        StepAbortedError on all ranks. Collective."""
        model = self._policy.model
        was_training = model.training
        rng_state = get_rng_state()  # whatever a task draws, the next step's dropout masks stay the same
        model.eval()
        try:
            with _muting_warnings():
                return self._score_completions() if self._task.generates else self._score_forward_passes()
        finally:
            self._recorder = None
            model.train(was_training)
            set_rng_state(rng_state, step=step)

    def _score_forward_passes(self) -> dict[str, float]:
        # The other tasks choose their precision themselves.
        precision = mixed_precision(self._policy.model) if self._job.method.pooling else nullcontext()
        with precision, self._policy.use_training_kernels(), self._policy.abort_points():
            metrics = self._run_task(ResultCache())
        return self._ctx.broadcast_from_rank0(lambda: metrics)

    def _score_completions(self) -> dict[str, float]:
        """All ranks generate. Only rank 0 scores, since a plug-in's scoring may run programs or call a service."""
        evaluator = ModelEvaluator(
            self._policy.model,
            self._tokenizer,
            self._adapter,
            shots=(),
            device=self._ctx.device,
            threads=self._ctx.threads,
            progress=self._report_progress,
            cache=ResultCache(),
            engine=self._generate,
        )
        evaluator.generate(self._data.examples, self._args)
        with HEARTBEAT.suspend("scoring completions"):
            return self._ctx.broadcast_from_rank0(partial(self._run_task, evaluator.cache))

    def _run_task(self, cache: ResultCache) -> dict[str, float]:
        """Collective, unless `cache` has the model's outputs."""
        shard = self._collator.shard
        all_reduce = self._policy.parallel.all_reduce_tensor
        logprobs_fn = partial(read_distributed_logprobs, shard=shard, all_reduce=all_reduce)
        if self._recorder is not None:
            logprobs_fn = partial(self._recorder.read_logprobs, logprobs_fn)
        decisions = DecisionTarget(fits_temperature=True, logprobs_fn=logprobs_fn)
        if self._job.fits_head:
            decisions = self._fit_head()

        result = evaluate_model(
            self._policy.model,
            self._tokenizer,
            self._data,
            self._args,
            adapter=self._adapter,
            loss_batch_size=self._collator.micro_batch,
            device=self._ctx.device,
            progress=self._report_progress,
            cache=cache,
            losses_fn=partial(distributed_example_losses, shard=shard, all_reduce=all_reduce),
            decisions=decisions,
            shares_prefixes=self._policy.prefix_sharing is not None,
        )
        return {name: float(value) for name, value in result.metrics.items()}

    def _fit_head(self) -> DecisionTarget:
        """Every rank embeds all rows, so that ranks with sharded weights take the same passes."""
        question = self._job.data.question
        rows = self._head_rows
        assert question is not None and rows is not None and self._data.pooler is not None
        head = embed_and_fit_head(
            self._job,
            self._policy.model,
            self._data.pooler,
            rows,
            batch_size=self._args.batch_size,
            device=self._ctx.device,
            progress=lambda done: self._report_progress("head", done, len(rows.examples)),
            check_stop=partial(HEARTBEAT.beat, "validation: fitting the head"),  # the ranks stop only together
        )
        return DecisionTarget(PosedQuestion.for_head(question), fits_temperature=True, head=head)

    def _generate(
        self,
        model: torch.nn.Module,
        prompts: Sequence[tuple[int, ...]],
        *,
        images: Sequence[tuple[Image, ...]],
        max_new_tokens: int,
        temperature: float,
        adapter: str | None,
        progress: Callable[[int], None],
        **options: object,
    ) -> list[list[int]]:
        """An `EngineFn` on the policy, with which the ranks split the prompts and all get every completion."""
        rank, num_shards = self._collator.shard
        parallel = self._policy.parallel
        indices = range(rank, len(prompts), num_shards)
        requests = [
            (prompts[index], SamplingParams.for_scoring(prompts[index], max_new_tokens, temperature), images[index])
            for index in indices
        ]
        check_stop = throttle(self._check_stop)

        def report(num_done: int) -> None:
            progress(min(num_done * num_shards, len(prompts)))
            check_stop()

        # The ranks take unequal numbers of decoding steps, so each stops by itself, and they agree afterwards.
        with self._ctx.sync_errors():
            try:
                samples = self._policy.sample(requests, progress=report, **options)
            except StepAbortedError:
                samples = None
        if parallel.all_reduce_sum(float(samples is None)) or samples is None:
            raise StepAbortedError("stop")

        ids_ET = torch.zeros(len(prompts), max_new_tokens, dtype=torch.int64)
        lengths_E = torch.zeros(len(prompts), dtype=torch.int64)
        for index, sample in zip(indices, samples, strict=True):
            ids_ET[index, : len(sample.token_ids)] = torch.tensor(sample.token_ids, dtype=torch.int64)
            lengths_E[index] = len(sample.token_ids)
        ids_ET = parallel.all_reduce_tensor(ids_ET)
        lengths_E = parallel.all_reduce_tensor(lengths_E)
        return [ids[:length] for ids, length in zip(ids_ET.tolist(), lengths_E.tolist(), strict=True)]

    def _check_stop(self) -> None:
        if self._ctx.is_stop_requested():
            raise StepAbortedError("stop")

    def _report_progress(self, activity: str, done: int, total: int) -> None:
        HEARTBEAT.beat(f"validation {activity}: {done} of {total}")
        self._ctx.report_progress(f"validation {activity}", done, total)


@contextmanager
def _muting_warnings() -> Iterator[None]:
    def is_shown(record: logging.LogRecord) -> bool:
        return record.levelno != logging.WARNING

    with ExitStack() as stack:
        for logger in map(get_logger, MUTED_LOGGERS):
            logger.addFilter(is_shown)
            stack.callback(logger.removeFilter, is_shown)
        yield


# Takes the outputs for the task `decision` from the pass of the validation loss, which has the same prompts.
#
# Shapes: N examples of a batch, E prompts of the task, C choices.


class DecisionRecorder:
    """Records one pass of `held_out_loss` over `rows`, whose examples each end with their only supervised token.
    `token_ids` are the codes of the choices."""

    def __init__(self, rows: PackedDataset, token_ids: Sequence[int], collator: MicroBatchCollator):
        self._rows = rows
        self._token_ids = token_ids
        self._collator = collator
        self._logprobs: list[torch.Tensor] = []

    def compute_token_losses(self, model: torch.nn.Module, inputs: Inputs, labels: Labels) -> torch.Tensor:
        """Returns exactly what `supervised_losses` does."""
        losses_N, logits_NC = supervised_losses_and_logits(model, inputs, labels, self._token_ids)
        self._logprobs += logits_NC.float().log_softmax(-1).cpu().unbind()
        return losses_N

    def read_logprobs(
        self,
        compute: LogprobsFn,
        model: torch.nn.Module,
        prompts: Sequence[Sequence[int]],
        token_ids: Sequence[int],
        **options: object,
    ) -> list[list[float]]:
        """What `compute` would return, up to a constant for each prompt, which the task's softmax removes. It runs only
        for the prompts that the loss has not seen, such as those over `data.max_length`. Collective."""
        rank, num_shards = self._collator.shard
        examples = (example for row in self._rows[rank::num_shards] for example in row)
        # Any further outputs are those of the rows that pad this rank's share.
        pairs = zip(examples, self._logprobs, strict=False)
        seen = {tuple(example.input_ids[:-1].tolist()): logprobs_C for example, logprobs_C in pairs}

        sums_EC = torch.zeros(len(prompts), len(token_ids), dtype=torch.float64)
        counts_E = torch.zeros(len(prompts), dtype=torch.float64)  # several ranks may have seen a repeated prompt
        for index, prompt in enumerate(map(tuple, prompts)):
            if prompt in seen:
                sums_EC[index] = seen[prompt]
                counts_E[index] = 1
        all_reduce = self._collator.policy.parallel.all_reduce_tensor
        counts_E = all_reduce(counts_E)
        logprobs_EC = all_reduce(sums_EC) / counts_E[:, None]

        if missing := (counts_E == 0).nonzero().flatten().tolist():
            computed = compute(model, [prompts[index] for index in missing], token_ids, **options)
            logprobs_EC[missing] = torch.tensor(computed, dtype=torch.float64)
        return logprobs_EC.tolist()
