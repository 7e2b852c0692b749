"""The hang watchdog: detection and stack dumps, with a fake clock."""

from __future__ import annotations

import faulthandler
import threading
from pathlib import Path

import pytest

from lmray.common.heartbeat import HEARTBEAT, Heartbeat
from lmray.context import LocalContext
from lmray.errors import CheckpointError, ConfigError
from lmray.job import TrainJob
from lmray.store.storage.retry import Retry
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import run_here, tiny_job
from lmray.train.group import collective_timeout
from lmray.train.guards.watchdog import (
    EXIT_HUNG,
    GRACE_S,
    MAX_POLL_INTERVAL_S,
    NUM_SHOWN,
    Watchdog,
    archive_stack_dumps,
    list_stack_dumps,
    make_hang_error,
    watch_for_hangs,
)
from lmray.train.planning.plan import make_plan

TIMEOUT_S = 20.0


@pytest.fixture(autouse=True)
def _timer_is_stopped():
    """Cancels the `faulthandler` timer that an aborting watchdog sets, which would end this process."""
    yield
    faulthandler.cancel_dump_traceback_later()


class Rank:
    """A rank and its watchdog, with a fake clock."""

    def __init__(self, folder: Path, *, rank: int = 0, world_size: int = 1):
        self.now, self.said, self.ended = 0.0, [], []
        self.heartbeat = Heartbeat()
        self.ctx = LocalContext(folder / "run", scratch=folder / "scratch", retry=Retry(log=self.said.append))
        self.ctx.rank, self.ctx.world_size = rank, world_size
        self.dog = Watchdog(
            self.ctx,
            TIMEOUT_S,
            heartbeat=self.heartbeat,
            clock=lambda: self.now,
            sleep=self.pass_time,
            exit_process=self.ended.append,
        )

    def pass_time(self, seconds: float) -> None:
        self.now += seconds

    def poll_for(self, seconds: float) -> str | None:
        """Polls the watchdog for `seconds`, and returns its verdict."""
        for _ in range(round(seconds / self.dog.poll_interval_s)):
            self.pass_time(self.dog.poll_interval_s)
            if (why := self.dog.poll()) is not None:
                return why
        return None


@pytest.fixture
def rank(tmp_path) -> Rank:
    return Rank(tmp_path)


def test_no_heartbeat_for_the_timeout_is_a_hang(rank):
    rank.heartbeat.beat("micro-batch 1 of 4")
    assert rank.poll_for(TIMEOUT_S) is None, "the silence is shorter than the time since"
    assert rank.poll_for(rank.dog.poll_interval_s) == "no progress for 20.0 s"


def test_slow_step_with_heartbeats_is_not_a_hang(rank):
    for number in range(100):
        rank.heartbeat.beat(f"micro-batch {number} of 100")
        assert rank.poll_for(TIMEOUT_S - rank.dog.poll_interval_s) is None


def test_suspended_timeout_is_not_a_hang(rank):
    with rank.heartbeat.suspend("waiting for rank 0"):
        assert rank.poll_for(7000) is None
    assert rank.poll_for(TIMEOUT_S) is None
    assert rank.poll_for(rank.dog.poll_interval_s) is not None


def test_time_in_a_suspended_process_does_not_count(rank):
    rank.poll_for(5.0)
    rank.pass_time(10_000)
    assert rank.dog.poll() is None


def test_storage_retry_is_not_a_hang():
    slept, waits = [], []

    def sleep(seconds: float) -> None:
        slept.append(seconds)
        waits.append(HEARTBEAT.is_suspended)

    def away() -> None:
        raise OSError(28, "No space left on device")

    patience = Retry(log=lambda text: None, clock=lambda: sum(slept), sleep=sleep)
    with pytest.raises(CheckpointError, match="No space left"):
        patience("writing x", away, hint="wait")
    assert len(waits) > 10 and all(waits) and not HEARTBEAT.is_suspended


def test_waiting_rank_follows_a_hung_one_and_a_working_rank_does_not(tmp_path):
    first, other = Rank(tmp_path, rank=1, world_size=2), Rank(tmp_path, rank=0, world_size=2)
    first.dog.abort("no progress for 20.0 s")
    for number in range(20):
        other.heartbeat.beat(str(number))
        assert other.poll_for(other.dog.poll_interval_s) is None
    why = other.poll_for(other.dog.poll_interval_s)
    assert why == "followed rank 1, after 5.0 s without progress"
    other.dog.abort(why)
    assert list(list_stack_dumps(other.ctx.folder)) == [0, 1]
    assert len(first.said) == 1 and other.said == [], "one line a hang"
    assert first.ended == other.ended == [EXIT_HUNG]


def waits_for_ever(here: threading.Event, over: threading.Event) -> None:
    here.set()
    over.wait()


def test_stack_dump_has_all_threads_with_the_training_thread_first(rank):
    here, over = threading.Event(), threading.Event()
    thread = threading.Thread(target=waits_for_ever, args=(here, over), name="batches", daemon=True)
    thread.start()
    here.wait()
    rank.heartbeat.beat("micro-batch 2 of 4", step=7)
    dog = threading.Thread(target=rank.dog.abort, args=("no progress for 20.0 s",))
    dog.start()
    dog.join()
    over.set()
    text = (rank.ctx.folder / "stacks-0.txt").read_text(encoding="utf-8")
    head, _, first, *_ = text.splitlines()
    assert head == "rank 0 of 1 at step 7, micro-batch 2 of 4: no progress for 20.0 s"
    assert first == "Thread MainThread (training):"
    assert "in test_stack_dump_has_all_threads" in text and "Thread batches:" in text and "in waits_for_ever" in text
    assert "in _leave" not in text, "its own stack is of no use"
    (line,) = rank.said
    assert "rank 0 of 1 at step 7" in line and str(rank.ctx.folder / "stacks-0.txt") in line
    assert rank.ended == [EXIT_HUNG]


def test_wait_for_other_dumps_ends_after_the_grace_period(tmp_path):
    rank = Rank(tmp_path, rank=1, world_size=2)
    rank.dog.abort("no progress for 20.0 s")
    assert rank.now == pytest.approx(GRACE_S, abs=1.0) and rank.ended == [EXIT_HUNG]


def test_process_ends_even_if_writing_and_logging_fail(rank, capsys):
    rank.ctx.folder.rmdir()
    rank.ctx.folder.write_text("in the way")

    def broken(text: str) -> None:
        raise ConnectionError("the cluster is gone")

    rank.ctx.retry.log = broken
    with pytest.raises(ConnectionError):
        rank.dog.abort("no progress for 20.0 s")
    assert rank.ended == [EXIT_HUNG]
    said = capsys.readouterr().err
    assert "stacks-0.txt cannot be written" in said and "rank 0 of 1 at step 0, starting: no progress" in said


def test_the_error_names_step_ranks_and_files(tmp_path):
    assert make_hang_error("tiny", tmp_path) is None
    for rank in range(NUM_SHOWN + 8):
        (tmp_path / f"stacks-{rank}.txt").write_text(f"rank {rank} of 12 at step 7, loading batches: why\n\nThread\n")
    (tmp_path / "stacks-of-mine.txt").write_text("another's")
    error = make_hang_error("tiny", tmp_path)
    assert error is not None and error.exit_code == 1 and error.where == "run `tiny`"
    assert "rank 3 of 12 at step 7, loading batches: why; and 8 more ranks" in error.found
    assert str(tmp_path / "stacks-3.txt") in str(error.hint) and "step_timeout_s" in str(error.hint)
    archive_stack_dumps(tmp_path)
    assert make_hang_error("tiny", tmp_path) is None
    assert (tmp_path / "earlier-stacks-11.txt").is_file() and (tmp_path / "stacks-of-mine.txt").is_file()


def test_watchdog_runs_within_the_block_and_only_with_a_timeout(tmp_path):
    def there() -> bool:
        return "lmray-watchdog" in {thread.name for thread in threading.enumerate()}

    ctx = LocalContext(tmp_path / "run", scratch=tmp_path / "scratch")
    with watch_for_hangs(ctx, None):
        assert not there()
    with watch_for_hangs(ctx, 1000.0):
        assert there()
    assert not there()


@pytest.mark.parametrize("timeout_s", [None, 1.0, TrainJob.model_fields["resources"].default.step_timeout_s, 7200.0])
def test_collective_timeout_exceeds_the_watchdogs(timeout_s):
    assert collective_timeout(timeout_s).total_seconds() > (timeout_s or 0) + 2 * MAX_POLL_INTERVAL_S + GRACE_S


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    return lambda **changes: tiny_job(tiny_model, tiny_data, tmp_path / "store", **changes)


def test_micro_batches_evaluation_and_checkpoint_files_send_heartbeats(job, tmp_path, monkeypatch):
    seen: list[tuple[int, str]] = []
    beat = Heartbeat.beat

    def heard(self, doing: str, *, step: int | None = None) -> None:
        beat(self, doing, step=step)
        seen.append((self.step, doing))

    monkeypatch.setattr(Heartbeat, "beat", heard)
    monkeypatch.setattr(HEARTBEAT, "step", 0)  # an earlier run in this process left its own
    changes = {"train__per_device_train_batch_size": 1, "train__gradient_accumulation_steps": 2}
    changes |= {"train__max_steps": 2, "train__save_steps": 1, "train__eval_steps": 1}
    run_here(job(**changes), tmp_path / "scratch")
    for step in (1, 2):
        did = [doing for at, doing in seen if at == step]
        order = ["loading batches", "micro-batch 1 of 2", "micro-batch 2 of 2", "optimizer step"]
        assert did[:4] == order and did[4:6] == ["held-out row 1 of 2", "held-out row 2 of 2"]
        assert "saving a checkpoint" in did and any("weights.safetensors" in one for one in did)


def test_step_timeout_is_not_in_the_run_key(job):
    keys = {make_plan(job(resources={"step_timeout_s": one})).run_key for one in (None, 60.0, 1800.0)}
    assert len(keys) == 1 and not run_folder(job()).exists()


@pytest.mark.parametrize("value", [0, -1.0, "soon"])
def test_invalid_timeout_is_rejected(job, value):
    with pytest.raises(ConfigError, match="step_timeout_s"):
        job(resources={"step_timeout_s": value})
