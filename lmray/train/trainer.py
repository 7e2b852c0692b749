"""The one loop: steps, held-out loss, checkpoints, an early end when asked or when nothing improves any more. Runs on
every rank.

What a step's numbers mean for the run is `Watch`'s to say, before the step is committed.
"""

from __future__ import annotations

import shutil
import time
from collections import Counter
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NoReturn

from lmray.context import RunContext
from lmray.data.batching.sampler import Sampler
from lmray.errors import DivergenceError
from lmray.evaluate.loss import held_out_batches, held_out_loss
from lmray.heartbeat import PULSE
from lmray.job import TrainJob
from lmray.metrics.names import metric
from lmray.models.loading.load import pad_token_id
from lmray.schedules.base import learning_rate
from lmray.storage.files import write_json
from lmray.train.checkpoint import Progress, Write, load_checkpoint, save_checkpoint, save_weights
from lmray.train.checkpoint_writer import Commits, Snapshot, best_folder
from lmray.train.interrupts import GivenUpError, Lookout
from lmray.train.loss_monitor import Watch
from lmray.train.micro_batches import Rows, Shares
from lmray.train.model import measures_base_again
from lmray.train.out_of_memory import noticing_shortage
from lmray.train.peak_memory import peak_memory_bytes
from lmray.train.planning.memory import searched_at_once
from lmray.train.planning.plan import TrainPlan, epoch_samples
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.policy import Policy, Share, StepReport
from lmray.train.prefetch import Feed, OnDemand
from lmray.train.record import DIVERGED, add_line
from lmray.train.rollouts.buffer import Rounds

SEARCH = 2**32
"""Above all seeds: search rows come in an order of their own."""

LOGGED = 100
"""Lines of a companion's log, enough for a picture."""


class Loop:
    """One training run from where it stands to its end."""

    def __init__(
        self,
        job: TrainJob,
        plan: TrainPlan,
        prepared: PreparedTraining,
        policy: Policy,
        ctx: RunContext,
        *,
        micro_batch: int,
        until: int | None = None,
    ):
        self.until = until
        """A step after which the run is left as if asked to stop, on every rank."""
        self.job, self.plan, self.prepared, self.policy, self.ctx = job, plan, prepared, policy, ctx
        self.judged_by = policy.objective.judged_by
        self.sign = -1.0 if metric(self.judged_by).better == "max" else 1.0
        """Times what a step is judged by: the best one is the lowest then."""
        self.micro_batch = micro_batch
        """Rows of one forward pass: the job's, or fewer where those ran out of memory."""
        self.sampler = Sampler(len(prepared.rows), job.train.seed)
        self.search = Sampler(len(prepared.search_rows or ()), job.train.seed + SEARCH)
        self.progress = self._saved = self._resumed()
        self.lookout = Lookout(ctx, unsaved=lambda: self._saved != self.progress, goes_on=policy.placed.goes_on)
        policy.passes = self.lookout.passes if policy.placed.gives_up else None
        self.watch = Watch(**self.progress.watch)
        asked = range(self.progress.samples, plan.samples, plan.rows_per_step)
        self.shares = Shares(policy, ctx, pad_token_id=pad_token_id(prepared.tokenizer))
        self.rounds = Rounds(job, plan, prepared, policy, ctx, shares=self.shares) if job.method.asking else None
        self.feed = OnDemand(self._made, asked) if self.rounds else Feed(self._made, asked, device=ctx.device)
        self._made_for_next: tuple[Share, Share] | None = None
        self.commits = Commits(ctx, beside=job.resources.async_checkpoints or ctx.uploads)
        self._postponed, self._settled = False, policy.settled
        self._epoch = epoch_samples(job, len(prepared.rows), plan.rows_per_step)
        self._compiles = job.train.torch_compile
        self.final_loss: float | None = None
        """Held-out loss of the model as it is at the end, where it is known."""
        self.final_losses: list[tuple[float, int]] | None = None
        """The same of each example, where this rank has measured them all."""
        self._losses: list[tuple[float, int]] = []

    @property
    def done(self) -> bool:
        """True after the last step there will be."""
        over = self.progress.step >= self.plan.steps or self.watch.ends(self.job.train)
        return over and self.progress.owed is None

    @property
    def reported(self) -> int:
        """The last step whose metrics are whole."""
        return self.progress.step - (self.progress.owed is not None)

    def run(self) -> bool:
        """Trains to the end; True when done, False when asked to stop; the last finished step is committed either way.

        Raises DivergenceError, the same on every rank, where a step's numbers say that the run is lost; that step is
        in no checkpoint. Raises RanOutError on a rank whose memory a step was too large for, and there alone."""
        with self.feed, self.commits:
            while not self.done:
                if self.until is not None and self.reported >= self.until:
                    if self._saved != self.progress:
                        self._save()
                    return False
                try:
                    wish = self.lookout.wish()
                    with noticing_shortage(self.reported + 1):
                        self._step(save=wish != "go on")
                except GivenUpError as given_up:
                    wish = given_up.wish
                # Here nothing holds what the step had computed any more.
                if self._saved != self.progress and wish != "go on":
                    self._save()
                if wish == "stop" and not self.done:
                    return False
        if self.best_folder is not None:
            if self.policy.placed.whole:
                self.job.adapter.load(self.policy.model, self.ctx.here(self.best_folder))
            self.final_loss, self.final_losses = self.watch.best_loss, None
        return True

    def let_go(self) -> None:
        """Nothing here holds the policy any more."""
        del self.policy, self.shares, self.rounds

    @property
    def best_folder(self) -> Path | None:
        """Where the weights of the result are, where they are not those of the last step."""
        best = self.watch.best_step
        if not self.job.train.load_best_model_at_end or best in (None, self.progress.step):
            return None
        return best_folder(self.ctx.folder, best)

    def gathered(self) -> Path | None:
        """Where rank 0 finds the result's weights, saved by the adapter, where no rank holds the whole model, or the
        one that does is to make room for its base; called on all ranks together."""
        placed = self.policy.placed
        if placed.whole and not measures_base_again(self.job):
            return None
        if self.best_folder is not None:
            return self.best_folder
        folder = self.ctx.scratch / "result"
        save_weights(folder, placed, self.job.adapter, self.ctx, write=self._writing(folder))
        return folder

    def peaks_by_worker(self) -> list[float]:
        """Largest resident memory of every rank's process, in bytes; called on all ranks together."""
        mine = peak_memory_bytes(self.ctx.device)["train.peak_memory_bytes"]
        ranks = range(self.ctx.world_size)
        return [self.policy.placed.all_sum(mine if rank == self.ctx.rank else 0.0) for rank in ranks]

    def _step(self, *, save: bool) -> None:
        """Takes the next step and reports it, or the last one where that is owed still."""
        if self.progress.owed is None:
            self._take()
        else:
            PULSE.beat("what is owed of it", step=self.progress.step)
        assert self.progress.owed is not None
        step, args, metrics = self.progress.step, self.job.train, dict(self.progress.owed)
        if self.prepared.eval_rows and self._is_measured_at(step):
            metrics |= self._measured(step)
            held_out = self.sign * metrics[self.judged_by]
            self._sound(self.watch.held_out(step, held_out, args, counts=self.policy.settled), metrics)
        self.progress = replace(self.progress, watch=self.watch.state(), owed=None)
        self.final_loss = metrics.get("eval.loss") if self.done else None
        self.final_losses = self._losses if self.final_loss is not None and self.ctx.world_size == 1 else None
        self._log(step, self.judged_by in metrics)
        self._report(step, metrics, save=save or self.done or self._save_is_due(step))

    def _is_measured_at(self, step: int) -> bool:
        """Whether the held-out loss is taken: where the job asks for it, in the end, and where the run is left."""
        every = self.job.train.eval_steps
        return step in (self.plan.steps, self.until) or bool(every and step % every == 0)

    def _take(self) -> None:
        """The next optimizer step. Its metrics are owed from then on."""
        step, start = self.progress.step + 1, time.perf_counter()
        args = self.job.train
        rate = learning_rate(
            args.lr_scheduler_type,
            step,
            steps=self.plan.steps,
            peak=args.learning_rate,
            warmup_ratio=args.warmup_ratio,
        )
        PULSE.beat("its batches", step=step)
        if self._made_for_next is None:
            self._made_for_next = next(self.feed)
        mine, search = (share.to(self.ctx.device) for share in self._made_for_next)
        with PULSE.waiting("compiling") if self._compiles else nullcontext():
            try:
                report = self.policy.step(
                    mine.batches, learning_rate=rate, step=step, num_idle=mine.num_idle, search=search
                )
            except DivergenceError as error:  # of what is searched, on every rank alike
                assert self.prepared.search_rows is not None
                self._give_up(step, error.found, self.prepared.search_rows, self._searched_on(step - 1), {})
        self._made_for_next = None
        self.lookout.paced()
        seconds, stop = time.perf_counter() - start, self._end_of(self.progress.samples)
        self.progress = Progress(self.plan.run_key, step, stop, self.progress.seconds + seconds)
        metrics = self._metrics(report, rate, seconds)
        if self._compiles:
            metrics["train.compile_seconds"], self._compiles = seconds, False
        self._sound(self.watch.step(metrics, args), metrics)
        if not self.policy.settled:  # losses of one model after another: there is no median to compare with
            self.watch.losses.clear()
        self.progress = replace(self.progress, watch=self.watch.state(), owed=metrics)

    def _save_is_due(self, step: int) -> bool:
        """A step whose loss is out of line is saved once it turned out to be an outlier only; a best one at once."""
        due = step % self.job.train.save_steps == 0 or self._postponed
        self._postponed = due and self.watch.streak > 0
        best = self.job.train.load_best_model_at_end and self.watch.best_step == step
        return best or (due and not self._postponed)

    def _sound(self, problem: str | None, metrics: dict[str, float]) -> None:
        """Raises DivergenceError for a `problem`, after rank 0 wrote what the step was taken over."""
        if problem is None:
            return
        rows = self._rows((self.progress.step - 1) * self.plan.rows_per_step)
        self._give_up(self.progress.step, problem, *rows, metrics)

    def _give_up(self, step: int, problem: str, source: Rows, rows: list[int], metrics: dict[str, float]) -> NoReturn:
        path = self.ctx.folder / DIVERGED
        where = list(dict.fromkeys(one.where for row in rows for one in source[row]))
        if self.ctx.rank == 0:
            numbers = {name: repr(value) for name, value in metrics.items()}  # JSON has no NaN
            write_json(path, {"step": step, "found": problem, "metrics": numbers, "rows": where})
        shown = ", ".join(where[:3]) + (f" and {len(where) - 3} more" if len(where) > 3 else "")
        hint = "look at these rows, or lower `train.learning_rate` under another `name`"
        raise DivergenceError(f"run `{self.job.name}`, step {step}", f"{problem}; rows {shown}: see {path}", hint=hint)

    def _measured(self, step: int) -> dict[str, float]:
        start = time.perf_counter()
        if self.rounds is not None:
            found = self.rounds.held_out()
        else:
            found = {"eval.loss": self.held_out_loss()} if self.policy.objective.measures is None else self._held_out()
        return found | {"eval.seconds": time.perf_counter() - start}

    def _held_out(self) -> dict[str, float]:
        """What the method measures of held-out rows, on average; every rank takes its share, and as many passes."""
        rows, (rank, ranks) = self.prepared.eval_rows, (self.ctx.rank, self.ctx.world_size)
        mine = rows[rank::ranks]
        filler = rows[: -(-len(rows) // ranks) - len(mine)]
        how = {"pad_token_id": pad_token_id(self.prepared.tokenizer), "device": self.ctx.device}
        total, sums = len(mine) + len(filler), Counter[str]()
        self.ctx.tell("held-out rows", 0, total)
        for part, counts in ((mine, True), (filler, False)):
            for done, batch in held_out_batches(self.policy.model, part, self.micro_batch, **how):
                found = self.policy.measured(batch)
                sums.update(found if counts else dict.fromkeys(found, 0.0))
                self.ctx.tell("held-out rows", done + (0 if counts else len(mine)), total)
        added = {name: self.policy.placed.all_sum(sums[name]) for name in sorted(sums)}
        count = added.pop("count")
        return {name: value / count for name, value in added.items()}

    def held_out_loss(self) -> float:
        """Mean loss over the held-out tokens with the model as it is; every rank takes its share of the rows."""
        with self.policy.passing():
            return held_out_loss(
                self.policy.model,
                self.prepared.eval_rows,
                batch_size=self.micro_batch,
                pad_token_id=pad_token_id(self.prepared.tokenizer),
                device=self.ctx.device,
                share=(self.ctx.rank, self.ctx.world_size),
                all_sum=self.policy.placed.all_sum,
                progress=partial(self.ctx.tell, "held-out loss"),
                each=partial(setattr, self, "_losses"),
            )

    def _end_of(self, start: int) -> int:
        """Where the samples end of the step whose samples begin at `start`."""
        return min(start + self.plan.rows_per_step, self.plan.samples)

    def _made(self, start: int) -> tuple[Share, Share]:
        """This rank's shares of the step whose samples begin at `start`, to train and to search on. Reads what no step
        changes, for it is called in a thread, unless the policy answers questions."""
        share = self.shares.share(*self._rows(start), self.micro_batch)
        companion, done = self.policy.companion, start // self.plan.rows_per_step
        if companion is None or done >= companion.search_steps or not self.prepared.search_rows:
            return share, Share()
        searched = self._searched_on(done)
        return share, self.shares.share(self.prepared.search_rows, searched, searched_at_once(self.micro_batch))

    def _rows(self, start: int) -> tuple[Rows, list[int]]:
        """What the step whose samples begin at `start` learns from: rows, and which of them."""
        if self.rounds is not None:
            return self.rounds.of(start // self.plan.rows_per_step + 1, self.micro_batch)
        return self.prepared.rows, self.sampler.rows(start, self._end_of(start))

    def _searched_on(self, done: int) -> list[int]:
        """The search rows of the step that `done` steps were taken before."""
        size = min(self.plan.rows_per_step, len(self.prepared.search_rows or ()))
        return self.search.rows(done * size, (done + 1) * size)

    def _metrics(self, report: StepReport, rate: float, seconds: float) -> dict[str, float]:
        return {
            "train.loss": report.loss,
            "train.learning_rate": rate,
            "train.grad_norm": report.grad_norm,
            "train.tokens_per_s": report.num_tokens / seconds,
            "train.tokens": report.num_tokens,
            "train.supervised_tokens": report.num_supervised,
            "train.samples": self.progress.samples,
            "train.epoch": self.progress.samples / self._epoch,
            **peak_memory_bytes(self.ctx.device),
            **(self.rounds.metrics(self.progress.step) if self.rounds else {}),
            **(self.policy.companion.metrics() if self.policy.companion else {}),
        }

    def _log(self, step: int, measured: bool) -> None:
        """Adds to the companion's log, on rank 0, where the model was measured or has just settled, and about
        LOGGED times while it has not."""
        companion = self.policy.companion
        if companion is None or self.ctx.rank != 0:
            return
        settled, self._settled = self._settled, companion.settled
        searched = not companion.settled and step % max(1, companion.search_steps // LOGGED) == 0
        if measured or searched or settled != companion.settled:
            path, line = self.ctx.folder / companion.LOG, {"step": step, **companion.record()}
            self.ctx.patience(f"writing {path}", lambda: add_line(path, line), hint=f"{path} needs room")

    def _report(self, step: int, metrics: dict[str, float], *, save: bool) -> None:
        self.ctx.report(step, metrics)
        if save:
            self._save()
        else:
            self.commits.look()

    def _save(self) -> None:
        """Commits where the run stands."""
        PULSE.beat("its checkpoint")
        snapshot = Snapshot(self.commits.next_folder(), self.progress)
        shutil.rmtree(snapshot.folder, ignore_errors=True)
        write, placed, adapter = self._writing(snapshot.folder), self.policy.placed, self.job.adapter
        companion = self.policy.companion
        with self.ctx.together():  # no rank waits for one whose disk stays full
            if self.job.train.load_best_model_at_end and self.watch.best_step == self.progress.step:
                save_weights(snapshot.best, placed, adapter, self.ctx, write=write)
            save_checkpoint(
                snapshot.checkpoint, self.progress, placed, adapter, self.ctx, write=write, companion=companion
            )
        self.commits.begin(snapshot)
        self._saved = self.progress

    def _writing(self, folder: Path) -> Write:
        scratch = self.ctx.scratch
        hint = f"{scratch} needs room for one more checkpoint; the same command goes on from the last committed one"
        return lambda act: self.ctx.patience(f"writing {folder}", act, hint=hint)

    def _resumed(self) -> Progress:
        folder = self.ctx.resume_from()
        if folder is None:
            return Progress(self.plan.run_key, 0, 0, 0.0)
        policy = self.policy
        return load_checkpoint(
            folder, self.plan.run_key, policy.placed, self.job.adapter, self.ctx, companion=policy.companion
        )
