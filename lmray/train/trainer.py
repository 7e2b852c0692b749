"""The training loop: optimizer steps, evaluation, logging and checkpoints. Runs on every rank.

Batches come from a `BatchSource`, and everything specific to a method or a feature from `TrainerCallback`s. Each step
is checked for divergence before it is logged or saved, so no checkpoint holds a diverged step.

A step has two halves: `_train_step` updates the weights, and `_evaluate_log_save` completes the step. Between them its
metrics wait in `state.pending_metrics`, so a run that is stopped during an evaluation resumes with that evaluation.
"""

from __future__ import annotations

import math
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path

from lmray.common.heartbeat import HEARTBEAT
from lmray.components.schedules.base import compute_learning_rate
from lmray.components.sharding.base import RetryingWrite
from lmray.errors import ConfigError
from lmray.evaluate.loss import held_out_loss
from lmray.job import TrainJob
from lmray.scheduling.resources.peak_flops import get_peak_flops
from lmray.store.metrics.names import get_metric
from lmray.train.callbacks.base import TrainerCallback, TrainerControl, TrainerState
from lmray.train.guards.interrupts import InterruptCheck, StepAbortedError
from lmray.train.guards.loss_monitor import LossMonitor, raise_divergence
from lmray.train.guards.out_of_memory import catch_oom
from lmray.train.guards.peak_memory import peak_memory_bytes
from lmray.train.planning.plan import TrainPlan
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.planning.schedule import count_epoch_samples
from lmray.train.planning.task_validation import make_refusal
from lmray.train.saving.checkpoint import (
    get_rng_state,
    load_checkpoint,
    save_checkpoint,
    save_sharded_model,
    save_weights,
    set_rng_state,
)
from lmray.train.saving.checkpoint_writer import CheckpointSnapshot, CheckpointWriter, get_best_folder
from lmray.train.step.micro_batches import BatchSource, MicroBatchCollator
from lmray.train.step.policy import MicroBatches, StepReport
from lmray.train.step.prefetch import Prefetcher
from lmray.train.validation.example_values import ExampleValues, write_example_values
from lmray.train.validation.objective_metrics import evaluate_objective
from lmray.train.validation.task_validation import TaskValidator

BASELINE_METRIC = "train.baseline"
PROMOTION_POLL_S = 0.1
Promote = Callable[[int], int | None]
"""Is told the step `until` at which a sweep's trial waits. Returns a later step at which the trial pauses next, any
other step to stop it, or None while the sweep has not decided."""


class Trainer:
    """Trains the policy of `collator`, resuming from the run's last checkpoint if there is one.

    After step `until`, training stops as if it had been asked to, unless `promote` names a later step. If the model was
    made smaller, the run's first `num_dense_steps` steps trained the dense model that it was made from.
    """

    def __init__(
        self,
        job: TrainJob,
        plan: TrainPlan,
        prepared: PreparedTraining,
        *,
        collator: MicroBatchCollator,
        source: BatchSource,
        callbacks: Sequence[TrainerCallback] = (),
        until: int | None = None,
        promote: Promote | None = None,
        num_dense_steps: int = 0,
    ):
        self.job = job
        self.plan = plan
        self.prepared = prepared
        self.until = until
        self._promote = promote
        self.callbacks = list(callbacks)
        self.control = TrainerControl()
        self.policy = collator.policy
        self.ctx = collator.ctx
        self.micro_batch = collator.micro_batch
        self.shard = collator.shard

        self._own_metric = self.policy.objective.metric_for_best
        self.metric_for_best = job.train.metric_for_best_model or self._own_metric
        self.metric_sign = get_metric_sign(self.metric_for_best)
        self.final_loss: float | None = None
        """Held-out loss of the final model, if it was computed."""
        self.final_losses: Sequence[tuple[float, int]] | None = None
        """The final model's summed loss and token count for each held-out example, if they are known."""
        self.last_token_losses: list[float] = []
        """Of the latest held-out loss, the part of each example's last supervised token."""
        self._example_values: ExampleValues = {}

        self.warnings = list[str]()
        """On rank 0, what was wrong with the steps of earlier attempts. Checkpoints and the result keep it."""
        self.state = self._resume(num_dense_steps)
        self._saved_state = self.state
        self.monitor = LossMonitor(**self.state.monitor)

        self._interrupts = InterruptCheck(
            self.ctx,
            has_unsaved_step=lambda: self._has_unsaved_step,
            can_retry_step=self.policy.parallel.can_retry_step,
            save_interval_s=job.train.save_interval_s,
        )
        self.policy.abort_check = self._interrupts.check if self.policy.parallel.can_abort_step else None
        # Ranks that gather sharded weights run the same passes. Others need not, but must still poll together.
        self.policy.fixes_abort_points = self.ctx.world_size > 1 and self.policy.parallel.is_replicated

        self._collator = collator
        self._source = source
        task = job.validation_task
        planned_job = job.with_planned(plan.settings)
        self._task_validator = None if task is None else TaskValidator(planned_job, task, prepared, collator)
        step_starts = range(self.state.samples, plan.samples, plan.rows_per_step) if source.can_prefetch else ()
        self._prefetcher = Prefetcher(self._load_micro_batches, step_starts, device=self.ctx.device)
        self._loaded: MicroBatches | None = None
        """The current step's micro-batches; an aborted step is repeated with them."""

        is_async = job.resources.async_checkpoints or self.ctx.uploads_checkpoints or plan.stages_checkpoints
        self._writer = CheckpointWriter(self.ctx, is_async=is_async)
        self._is_save_postponed = False
        self._will_compile = job.train.torch_compile
        self._samples_per_epoch = count_epoch_samples(job, len(prepared.sequences), plan.rows_per_step)

    @property
    def is_done(self) -> bool:
        """Whether the final step has been taken and logged."""
        is_last = self.state.step >= self.plan.steps or self.control.should_stop
        return is_last and self.state.pending_metrics is None

    @property
    def last_logged_step(self) -> int:
        if self.state.pending_metrics is not None:
            return self.state.step - 1
        return self.state.step

    @property
    def _has_unsaved_step(self) -> bool:
        return self._saved_state != self.state

    def train(self) -> bool:
        """Runs the remaining steps. Returns True at the end, or False when asked to stop; either way the last completed
        step is in a checkpoint. Raises DivergenceError on all ranks, and StepOutOfMemoryError only on the rank that ran
        out of memory."""
        for callback in self.callbacks:
            callback.on_train_begin(self.state, self.control)

        if not self.plan.steps:
            self._evaluate_untrained()

        with self._prefetcher, self._writer:
            while not self.is_done:
                if self.until is not None and self.last_logged_step >= self.until:
                    if self._wait_for_promotion(self.until):
                        continue
                    break

                try:
                    # All ranks act on rank 0's signal: one that left alone would leave the others in a collective.
                    signal = self._interrupts.sync_stop_signal()
                    with catch_oom(self.last_logged_step + 1):
                        if self.state.pending_metrics is None:
                            self._train_step()
                        else:  # the weights are updated already; only the step's evaluation was interrupted
                            HEARTBEAT.beat("evaluating", step=self.state.step)
                        self._evaluate_log_save(force_save=signal != "continue")
                except StepAbortedError as aborted:
                    signal = aborted.signal

                if signal == "stop":
                    break
                # Saved outside `except`, where the traceback would keep the aborted step's tensors in memory.
                if signal == "save" and self._has_unsaved_step:
                    self._save()

            if self._has_unsaved_step:
                self._save()

        for callback in self.callbacks:
            callback.on_train_end(self.state)
        if self.is_done:
            self._restore_best_step()
        return self.is_done

    def _wait_for_promotion(self, rung: int) -> bool:
        """Saves, and waits for the decision of `promote`. Returns whether `until` has moved on. Collective."""
        promote = self._promote
        if promote is None:
            return False

        # The sweep decides by what it reads in the run's storage.
        if self._has_unsaved_step:
            self._save()
        self._writer.wait()
        with HEARTBEAT.suspend("uploading the run's files"), self.ctx.sync_errors():
            self.ctx.flush()

        def ask() -> int | None:
            return rung if self.ctx.is_stop_requested() else promote(rung)

        # Many short collectives, since one long collective could time out.
        while (until := self.ctx.broadcast_from_rank0(ask)) is None:
            HEARTBEAT.beat("waiting for the sweep")
            time.sleep(PROMOTION_POLL_S)
        self.until = max(rung, until)
        return until > rung

    def _evaluate_untrained(self) -> None:
        """Logs step 0 of a run that takes no steps, with the model's validation metrics."""
        metrics = {}
        if self.prepared.eval_sequences:
            self.policy.abort_check = None  # an abort saves the last step in time, and there is none
            with catch_oom(step=None):
                metrics = self._evaluate()
            self._save_example_values()

        for callback in self.callbacks:
            callback.on_log(self.state, metrics)
        self.ctx.report(0, metrics)

    def _restore_best_step(self) -> None:
        """Makes the best step the result, if the job asks for that and it is not the last step."""
        if self.best_folder is None:
            return
        # A sharded model stays as it is: `gather_weights` hands on the folder instead.
        if self.policy.parallel.is_replicated:
            self.job.adapter.load(self.policy.model, self.ctx.localize(self.best_folder))
        is_own = self.metric_for_best == self._own_metric
        self.final_loss = self.monitor.best_loss if is_own else self.monitor.best_tiebreak
        self.final_losses = None  # those in memory are the last step's

    def _train_step(self) -> None:
        """Takes one optimizer step, and leaves its metrics in `state.pending_metrics`."""
        step = self.state.step + 1
        started = time.perf_counter()
        lr = self._compute_learning_rate(step)

        HEARTBEAT.beat("loading batches", step=step)
        local = self._fetch_micro_batches().to(self.ctx.device)

        def on_update() -> None:
            for callback in self.callbacks:
                callback.on_optimizer_step(step, lr)

        # The first step compiles the model, which may take longer than the watchdog allows a step.
        compiling = HEARTBEAT.suspend("compiling") if self._will_compile else nullcontext()
        with compiling, self._rolling_back_on_abort(step):
            for callback in self.callbacks:
                callback.on_step_begin(step)
            report = self.policy.step(
                local.batches, learning_rate=lr, step=step, num_dummy=local.num_dummy, on_update=on_update
            )
        self._loaded = None
        self._interrupts.record_step()

        seconds = time.perf_counter() - started
        samples = min(self.state.samples + self.plan.rows_per_step, self.plan.samples)
        self.state = replace(self.state, step=step, samples=samples, seconds=self.state.seconds + seconds)

        metrics = self._step_metrics(report, lr, seconds)
        if self._will_compile:
            metrics["train.compile_seconds"] = seconds
            self._will_compile = False
        for callback in self.callbacks:
            callback.on_step_end(self.state, metrics, self.control)

        problem = self.monitor.record_step(metrics, self.job.train)
        self._check_divergence(problem, metrics)
        if not self.control.is_loss_comparable:  # later losses must not count as spikes against this one
            self.monitor.losses.clear()
        self.state = replace(self.state, monitor=self.monitor.to_json(), pending_metrics=metrics)

    def _compute_learning_rate(self, step: int) -> float:
        args = self.job.train
        warmup_ratio = args.get_warmup_ratio(self.plan.steps)
        return compute_learning_rate(
            args.lr_scheduler_type, step, steps=self.plan.steps, peak=args.learning_rate, warmup_ratio=warmup_ratio
        )

    def _fetch_micro_batches(self) -> MicroBatches:
        """This rank's micro-batches of the next step, on the host."""
        # They are kept until the step succeeds, because the prefetcher yields each step's only once.
        if self._loaded is None:
            if self._source.can_prefetch:
                self._loaded = next(self._prefetcher)
            else:
                self._loaded = self._load_micro_batches(self.state.samples)
        return self._loaded

    def _load_micro_batches(self, start: int) -> MicroBatches:
        """This rank's micro-batches of the step that follows `start` samples. May run in the prefetch thread."""
        rows, indices = self._source.get_batch(start)
        return self._collator.split(rows, indices, self.micro_batch)

    @contextmanager
    def _rolling_back_on_abort(self, step: int) -> Iterator[None]:
        """Restores the state from before `step` if it is aborted, which can only happen before the weight update."""
        rng_state = get_rng_state()
        try:
            yield
        except StepAbortedError:
            self.policy.abort_step()
            for callback in self.callbacks:
                callback.on_step_abort(step)
            # The repeated step must draw the same dropout masks as in a run that was never interrupted.
            set_rng_state(rng_state, step=step - 1)
            raise

    def _step_metrics(self, report: StepReport, lr: float, seconds: float) -> dict[str, float]:
        per_token = self.plan.flops.token
        per_supervised = self.plan.flops.supervised_token
        assert per_token is not None and per_supervised is not None, "a run plans anew, so its plan has both"
        flops = report.num_computed_tokens * per_token + report.num_supervised * per_supervised
        return {
            "train.loss": report.loss,
            **report.metrics,
            "train.learning_rate": lr,
            "train.grad_norm": report.grad_norm,
            "train.tokens_per_s": report.num_tokens / seconds,
            "train.mfu": flops / seconds / self._peak_flops,
            "train.tokens": report.num_tokens,
            "train.supervised_tokens": report.num_supervised,
            "train.samples": self.state.samples,
            "train.epoch": self.state.samples / self._samples_per_epoch,
            **peak_memory_bytes(self.ctx.device),
        }

    @cached_property
    def _peak_flops(self) -> float:
        """The peak FLOP/s of all ranks' devices together. It is first read after a step, so that measuring it does not
        delay the start. That first read is collective."""
        return self._sum_over_all_ranks(get_peak_flops(self.ctx.device, self.plan.dtype))

    def _sum_over_all_ranks(self, value: float) -> float:
        # `all_reduce_sum` counts a context-parallel group as one rank, but each of them has its own device and memory.
        return self.policy.parallel.all_reduce_sum(value) * self.policy.parallel.context_parallel

    def _check_divergence(self, problem: str | None, metrics: dict[str, float]) -> None:
        """Raises DivergenceError, naming the step's rows, if the monitor found a `problem`."""
        if problem is None:
            return
        if self.plan.dtype == "float16":
            problem += " (in float16, whose range some models exceed: try `model.dtype=float32`)"

        step = self.state.step
        rows, indices = self._source.get_batch((step - 1) * self.plan.rows_per_step)
        batch = [rows[index] for index in indices]
        raise_divergence(problem, self.ctx, run_name=self.job.name, step=step, rows=batch, metrics=metrics)

    def _evaluate_log_save(self, *, force_save: bool) -> None:
        """Completes the last step: evaluates if that is due, logs the metrics, and saves if that is due."""
        assert self.state.pending_metrics is not None
        step = self.state.step
        metrics = dict(self.state.pending_metrics)

        should_evaluate = self._should_evaluate(step)
        if should_evaluate:
            metrics |= self._evaluate()
            problem = self._record_evaluation(step, metrics)
            self._check_divergence(problem, metrics)
            self._save_example_values()

        # Cleared only now: an evaluation that is aborted leaves the metrics pending, and is repeated.
        self.state = replace(self.state, monitor=self.monitor.to_json(), pending_metrics=None)
        if should_evaluate:
            for callback in self.callbacks:
                callback.on_evaluate(self.state, metrics, self.control)

        # After `on_evaluate`, in which a callback may have made this step the last.
        self.final_loss = metrics.get("eval.loss") if self.is_done else None
        self.final_losses = self._example_values.get("eval.loss") if self.final_loss is not None else None

        for callback in self.callbacks:
            callback.on_log(self.state, metrics)
        self.ctx.report(step, metrics)

        if force_save or self.is_done or self.control.should_save or self._is_save_due(step):
            self._save()
        else:
            self._writer.poll()  # raises if a commit has failed on its thread

    def _record_evaluation(self, step: int, metrics: dict[str, float]) -> str | None:
        """Gives the monitor the validation `metrics`. Returns a description of the divergence, if there is one."""
        # A validation that only a sweep's rung asks for neither selects a step nor ends the training. So a trial has
        # the same result as its job when that runs alone.
        is_comparable = self.control.is_loss_comparable and self._is_validated_by_job(step)
        record = partial(self.monitor.record_evaluation, is_comparable=is_comparable)
        own = get_metric_sign(self._own_metric) * metrics[self._own_metric]
        if self.metric_for_best == self._own_metric or not math.isfinite(own):
            return record(step, own, self.job.train)

        value = metrics.get(self.metric_for_best)
        if value is None:  # a plug-in may list a metric that it does not report
            reported = ", ".join(name for name in metrics if name.startswith("eval."))
            raise make_refusal(self.job, f"the validation at step {step} reported only {reported}")
        if not math.isfinite(value):
            return f"`{self.metric_for_best}` is {value}"
        return record(step, self.metric_sign * value, self.job.train, tiebreak=own)

    def _save_example_values(self) -> None:
        """Writes the last evaluation's values per example on rank 0, if this step is the run's result so far."""
        step = self.state.step
        folder = self.ctx.folder
        is_result = not self.job.train.load_best_model_at_end or self.monitor.best_step in (step, None)
        if self.ctx.rank == 0 and self._example_values and is_result:
            write = partial(write_example_values, folder, step, self._example_values)
            hint = f"once {folder} can be written, the same command resumes"
            self.ctx.retry(f"writing to {folder}", write, hint=hint)

    def _should_evaluate(self, step: int) -> bool:
        if not self.prepared.eval_sequences:
            return False
        return step == self.until or self._is_validated_by_job(step)

    def _is_validated_by_job(self, step: int) -> bool:
        """Whether the job validates after `step` even if it is not a sweep's trial."""
        eval_steps = self.job.train.eval_steps
        is_last = step == self.plan.steps or self.control.should_stop
        return is_last or bool(eval_steps and step % eval_steps == 0)

    def _evaluate(self) -> dict[str, float]:
        """The evaluation metrics: the batch source's own, or else the objective's, or else the held-out loss. Beside
        them are those of the job's validation task."""
        started = time.perf_counter()
        with self._using_result_weights():
            metrics = self._source.evaluate()
            self._example_values = getattr(self._source, "example_values", {})
            if metrics is None:
                if self.policy.objective.eval_metrics is not None:
                    metrics, self._example_values = evaluate_objective(self._collator, self.prepared.eval_sequences)
                else:
                    metrics = {"eval.loss": self._evaluate_loss()}
            # A model that has diverged is reported as such, and not by whatever error its outputs cause in the task.
            if self._task_validator is not None and math.isfinite(metrics[self._own_metric]):
                metrics = self._task_validator.evaluate(self.state.step) | metrics
        if self.policy.objective.baseline is not None:  # a quantized result is validated against the same one
            metrics[BASELINE_METRIC] = float(self.policy.baseline)
        return metrics | {"eval.seconds": time.perf_counter() - started}

    @contextmanager
    def _using_result_weights(self) -> Iterator[None]:
        """Within the block, the model has the weights that the run would end with now, such as their average."""
        with ExitStack() as stack:
            for callback in self.callbacks:
                stack.enter_context(callback.use_result_weights(self.state))
            yield

    def _evaluate_loss(self) -> float:
        """Mean loss per held-out token. The rows are split over the ranks."""

        def keep_example_losses(losses: list[tuple[float, int]]) -> None:
            self._example_values = {"eval.loss": losses}

        def keep_last_losses(losses: list[float]) -> None:
            self.last_token_losses = losses

        token_losses_fn = self._task_validator.record_loss_pass() if self._task_validator else None
        with self.policy.use_training_kernels(), self.policy.abort_points():
            return held_out_loss(
                self.policy.model,
                self.prepared.eval_sequences,
                batch_size=self.micro_batch,
                pad_token_id=self._collator.pad_token_id,
                device=self.ctx.device,
                shard=self.shard,
                all_reduce=self.policy.parallel.all_reduce_tensor,
                progress=partial(self.ctx.report_progress, "held-out loss"),
                on_losses=keep_example_losses,
                on_last_losses=keep_last_losses,
                token_losses_fn=token_losses_fn,
                shares_prefixes=self.policy.prefix_sharing is not None,
            )

    def _is_save_due(self, step: int) -> bool:
        """Whether to save `step`, because a regular save is due or it is the best so far. Notes a postponed save."""
        # A save by the clock skips its turn while a commit is in flight: a slow upload must not stall the steps.
        is_overdue = self._interrupts.is_save_overdue and not self._writer.is_busy
        is_due = self.job.saves_at(step) or is_overdue or self._is_save_postponed

        # A regular save waits out a loss spike, which may yet turn out to be a divergence.
        is_spiking = self.monitor.streak > 0
        self._is_save_postponed = is_due and is_spiking

        is_best = self.job.train.load_best_model_at_end and self.monitor.best_step == step
        return is_best or (is_due and not is_spiking)

    def _save(self) -> None:
        """Takes a snapshot, in host memory or in local scratch space, and starts to commit it to the run's storage."""
        HEARTBEAT.beat("saving a checkpoint")
        is_best = self.job.train.load_best_model_at_end and self.monitor.best_step == self.state.step

        # The commit in flight still holds the host memory that a staged snapshot needs. It also ends by removing all
        # best weights but its own from the run folder, which is where those of a sharded model are about to go.
        if self.plan.stages_checkpoints or (is_best and self._is_sharded_model):
            self._writer.wait()

        snapshot = CheckpointSnapshot(self._writer.next_folder(), self.state)
        shutil.rmtree(snapshot.folder, ignore_errors=True)
        write = self._retrying_write(snapshot.folder)
        with self.ctx.sync_errors():  # so that no rank waits for one whose disk is full
            if is_best:
                self._save_best_weights(snapshot, write)
            finish = save_checkpoint(
                snapshot.checkpoint,
                self.state,
                self.policy.parallel,
                self.job.adapter,
                self.ctx,
                write=write,
                callbacks=self.callbacks,
                is_async=self.plan.stages_checkpoints,
                warnings=self.warnings,
            )
        self._writer.submit(replace(snapshot, finish=finish))

        self._saved_state = self.state
        self.control.should_save = False
        self._interrupts.record_save()
        for callback in self.callbacks:
            callback.on_save(self.state)

    def _save_best_weights(self, snapshot: CheckpointSnapshot, write: RetryingWrite) -> None:
        """Saves the weights of a new best step: a sharded model into the run folder, others into `snapshot`."""
        parallel = self.policy.parallel
        with self._using_result_weights():
            if self._is_sharded_model:
                save_sharded_model(get_best_folder(self.ctx.folder, self.state.step), parallel, self.ctx)
            else:
                save_weights(snapshot.best, parallel, self.job.adapter, self.ctx, write=write)

    @property
    def _is_sharded_model(self) -> bool:
        """Whether the result is a full model that no rank holds."""
        return self.job.adapter.artifact_kind == "model" and not self.policy.parallel.is_replicated

    def _retrying_write(self, folder: Path) -> RetryingWrite:
        hint = f"{self.ctx.scratch} needs space for one more checkpoint; the same command resumes from the last one"
        return lambda write: self.ctx.retry(f"writing {folder}", write, hint=hint)

    def _resume(self, num_dense_steps: int) -> TrainerState:
        """Loads the last checkpoint and returns its state, or returns the state before the first step. Collective."""
        folder = self.ctx.resume_from()
        if folder is None:
            return TrainerState(self.plan.run_key, step=0, samples=0, seconds=0.0)
        return load_checkpoint(
            folder,
            self.plan.run_key,
            self.policy.parallel,
            self.job.adapter,
            self.ctx,
            callbacks=self.callbacks,
            num_dense_steps=num_dense_steps,
            warn=self.warnings.append,
        )

    @property
    def best_folder(self) -> Path | None:
        """The folder with the best step's weights, if those and not the last step's are the result."""
        best = self.monitor.best_step
        if not self.job.train.load_best_model_at_end or best in (None, self.state.step):
            return None
        return get_best_folder(self.ctx.folder, best)

    def gather_weights(self) -> Path | None:
        """A folder from which rank 0 can load the final weights, or None if it can use the model in memory. It cannot
        if the model is sharded. Collective."""
        parallel = self.policy.parallel
        if parallel.is_replicated:
            return None
        if self.best_folder is not None:
            return self.best_folder
        if self._is_sharded_model:
            save_sharded_model(self.ctx.folder / "model", parallel, self.ctx)
            return self.ctx.folder / "model"

        folder = self.ctx.scratch / "result"
        save_weights(folder, parallel, self.job.adapter, self.ctx, write=self._retrying_write(folder))
        return folder

    def gather_peak_memory(self) -> list[float]:
        """Peak resident memory of each rank's process, in bytes. Collective."""
        peak = peak_memory_bytes(self.ctx.device)["train.peak_memory_bytes"]
        ranks = range(self.ctx.world_size)
        # An all-gather made of sums: in each of them, only one rank adds its value.
        return [self._sum_over_all_ranks(peak if rank == self.ctx.rank else 0.0) for rank in ranks]

    def release_model(self) -> None:
        """Drops the trainer's references to model and optimizer, so that their memory can be freed."""
        self.policy.parallel.close()
        del self.policy, self._collator, self._source, self._task_validator


def get_metric_sign(name: str) -> float:
    """The factor on metric `name` that makes lower values better. Raises ConfigError if its direction is unknown."""
    better = get_metric(name).better
    if not better:
        hint = f'call `lmray.plugins.register_metric("{name}", better="min")` in its module'
        raise ConfigError("method", f"selects by `{name}`, whose direction is unknown", hint=hint)
    return -1.0 if better == "max" else 1.0
