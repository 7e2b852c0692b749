"""Retry with backoff while a store is full or unavailable, for a bounded time."""

from __future__ import annotations

import errno
import os
import shutil

import pytest

from lmray.errors import CheckpointError
from lmray.store.storage.retry import INITIAL_BACKOFF_S, MAX_BACKOFF_S, RETRY_TIMEOUT_S, Retry, transient_reason

TRANSIENT = [errno.ENOSPC, errno.EIO, errno.ENOENT, errno.ESTALE, errno.EACCES, errno.EROFS, errno.EDQUOT]


class Time:
    """A fake clock that only `sleep` advances."""

    def __init__(self):
        self.now, self.pauses, self.messages = 0.0, [], []

    def sleep(self, seconds: float) -> None:
        self.pauses.append(seconds)
        self.now += seconds

    def retry(self) -> Retry:
        return Retry(log=self.messages.append, clock=lambda: self.now, sleep=self.sleep)


def failing(times: int, error: BaseException):
    left = iter(range(times))

    def write() -> str:
        if next(left, None) is not None:
            raise error
        return "written"

    return write


@pytest.mark.parametrize("number", TRANSIENT)
def test_backoff_grows_and_start_and_end_are_logged_once(number):
    time = Time()
    assert time.retry()("writing x", failing(8, OSError(number, "", "/store/x")), hint="") == "written"
    assert time.pauses == sorted(time.pauses)
    assert (time.pauses[0], time.pauses[-1]) == (INITIAL_BACKOFF_S, MAX_BACKOFF_S)
    first, last = time.messages
    assert os.strerror(number) in first and "/store/x" in first and "10 min" in first
    assert last.startswith("writing x: succeeded")


def test_success_logs_nothing():
    time = Time()
    assert time.retry()("writing x", lambda: 7, hint="") == 7
    assert (time.messages, time.pauses) == ([], [])


def test_timeout_raises_with_hint():
    time = Time()
    with pytest.raises(CheckpointError, match="No space left on device") as caught:
        time.retry()("writing x", failing(10**6, OSError(errno.ENOSPC, "")), hint="checkpoint-4 is good")
    assert time.now == RETRY_TIMEOUT_S
    assert (caught.value.where, caught.value.hint, caught.value.exit_code) == ("writing x", "checkpoint-4 is good", 1)
    assert len(time.messages) == 1


@pytest.mark.parametrize("error", [ValueError("a bug"), NotADirectoryError(errno.ENOTDIR, ""), OSError("no number")])
def test_permanent_error_is_not_retried(error):
    time = Time()
    with pytest.raises(type(error)):
        time.retry()("writing x", failing(1, error), hint="")
    assert time.messages == []


def test_failed_folder_copy_is_transient(tmp_path):
    (tmp_path / "source").mkdir()
    (tmp_path / "source" / "gone").symlink_to(tmp_path / "nowhere")
    with pytest.raises(shutil.Error) as caught:
        shutil.copytree(tmp_path / "source", tmp_path / "target")
    assert "No such file" in (transient_reason(caught.value) or "")


def test_errno_is_parsed_from_rust_error_text():
    serialize = 'Error while serializing: I/O error: Os { code: 28, kind: StorageFull, message: "No space left" }'
    assert transient_reason(Exception(serialize)) == os.strerror(errno.ENOSPC)
    assert transient_reason(Exception("No space left on device (os error 28)")) == os.strerror(errno.ENOSPC)
    assert transient_reason(Exception("not a directory (os error 20)")) is None
