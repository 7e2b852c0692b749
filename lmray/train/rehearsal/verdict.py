"""Runs a rehearsal, and decides whether a failure is the job's. It needs a process of its own; see `launch`.

A false refusal is worse than no rehearsal, so a failure counts only if all of this holds:

1. It comes after the last step. The steps show that the small model works on a CPU, and a real run that fails in its
   first step has lost little.
2. It is not for want of memory, disk space or a library, which the workers may have.
3. The plain job ends well on the same small model.
4. It recurs at the same line with other weights and a larger width.
"""

from __future__ import annotations

import errno
import json
import os
import tempfile
import traceback
from contextlib import chdir
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from lmray.context import LocalContext
from lmray.errors import CapacityError, DataError, LmrayError, OutOfMemoryError
from lmray.job import TrainJob
from lmray.scheduling.resources.hardware import is_out_of_memory
from lmray.store.storage.retry import Retry
from lmray.train.callbacks.base import TrainerCallback, TrainerState
from lmray.train.program import train
from lmray.train.rehearsal.small_job import MODEL, NUM_ROWS, NUM_STEPS, ROWS, Tree, make_row
from lmray.train.rehearsal.small_model import write_small_model

WIDTH = 64
"""The narrowest layer that NF4 takes."""
FOREIGN_ERRORS = (ImportError, CapacityError, OutOfMemoryError, DataError)
"""Errors about this machine, or about the made-up rows."""


@dataclass(frozen=True)
class Rehearsal:
    source: Path
    """The folder with the real model's config and tokenizer."""
    job: Tree
    plain_job: Tree


@dataclass(frozen=True)
class Verdict:
    status: Literal["passed", "failed", "inconclusive"]
    reason: str = ""


@dataclass(frozen=True)
class _Failure:
    message: str
    place: tuple[str, int | None]
    """The file and the line that raised."""
    may_count: bool


class _EndOfSteps(TrainerCallback):
    is_reached = False

    def on_train_end(self, state: TrainerState) -> None:
        self.is_reached = state.step == NUM_STEPS


def reach_verdict(rehearsal: Rehearsal) -> Verdict:
    failure = _try_job(rehearsal.job, rehearsal.source, WIDTH)
    if failure is None:
        return Verdict("passed")

    if failure.may_count and _try_job(rehearsal.plain_job, rehearsal.source, WIDTH) is None:
        wider = _try_job(rehearsal.job, rehearsal.source, 2 * WIDTH)
        if wider is not None and wider.may_count and wider.place == failure.place:
            return Verdict("failed", failure.message)
    return Verdict("inconclusive", failure.message)


def _try_job(tree: Tree, source: Path, width: int) -> _Failure | None:
    """Runs the job `tree` on the model of `source` at `width`, with a store of its own."""
    end_of_steps = _EndOfSteps()
    with tempfile.TemporaryDirectory() as name, chdir(name):
        root = Path(name)
        try:
            job = TrainJob.model_validate(tree | {"storage": str(root / "store")})
            trust_remote_code = job.model.trust_remote_code
            write_small_model(
                source, root / MODEL, width=width, trust_remote_code=trust_remote_code, pooling=job.method.pooling
            )
            rows = [json.dumps(make_row(job, index)) for index in range(NUM_ROWS)]
            (root / ROWS).write_text("\n".join(rows), encoding="utf-8")

            ctx = LocalContext(root / "run", scratch=root / "scratch", retry=Retry(total_s=0), has_report=False)
            train(job, ctx, callbacks=[end_of_steps])
        except Exception as error:  # the faults that a rehearsal is for are those that nobody has foreseen
            frame = traceback.extract_tb(error.__traceback__)[-1]
            may_count = end_of_steps.is_reached and not _is_foreign(error)
            return _Failure(_summarize(error).replace(f"{root}/", ""), (frame.filename, frame.lineno), may_count)
    return None


def _is_foreign(error: BaseException | None) -> bool:
    """Whether `error`, or one that led to it, says nothing about the real run."""
    if error is None:
        return False
    # `safetensors` reports a full disk by its text alone.
    is_disk_full = any(os.strerror(number) in str(error) for number in (errno.ENOSPC, errno.EDQUOT))
    if is_disk_full or is_out_of_memory(error) or isinstance(error, FOREIGN_ERRORS):
        return True
    return _is_foreign(error.__cause__ or error.__context__)


def _summarize(error: Exception) -> str:
    """One line, without the hint, which would be about the small run."""
    text = f"{error.where}: {error.found}" if isinstance(error, LmrayError) else f"{type(error).__name__}: {error}"
    return " ".join(text.split())[:400]
