"""A rank that fails ends its test, even if the other ranks would wait for it forever."""

from __future__ import annotations

import os
import signal

import psutil
import pytest

from lmray.testing.waiting import wait_until
from tests.support.ranks import RankDiedError, collect_outcomes, run_ranks


def _hang_or_fail(rank: int, folder, dies: bool) -> None:
    if rank == 0:
        (folder / f"{os.getpid()}.pid").touch()
        signal.pause()
    wait_until(lambda: list(folder.glob("*.pid")), "rank 0")
    if dies:
        os._exit(3)
    raise ArithmeticError("of rank 1")


@pytest.mark.parametrize(("error", "text"), [(ArithmeticError, "of rank 1"), (RankDiedError, "exit code 3")])
def test_failure_of_the_last_rank_is_raised_and_the_others_are_killed(tmp_path, error, text):
    with pytest.raises(error, match=text):
        run_ranks(2, _hang_or_fail, tmp_path, error is RankDiedError)
    (file,) = tmp_path.glob("*.pid")
    assert not psutil.pid_exists(int(file.stem))


def test_rank_that_hangs_after_an_expected_failure_is_named_with_that_failure(tmp_path):
    with pytest.raises(TimeoutError, match=r"ranks \[0\] did not finish") as caught:
        collect_outcomes(2, _hang_or_fail, tmp_path, False, grace_s=0.01)
    assert isinstance(caught.value.__cause__, ArithmeticError)
