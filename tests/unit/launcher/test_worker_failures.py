"""A failed attempt of a worker group is reported once for all ranks."""

from __future__ import annotations

import pickle

import pytest

from lmray.errors import RemoteError
from lmray.launcher.failures import format_report, handle_raylet_message, keep_traceback, log_rank_failures
from lmray.launcher.run_warnings import collect_warnings

DEATH = "A worker health check failed.\nThe actor died unexpectedly before finishing this task.\n\tactor_id: 1234"


def make_report(error: str) -> str:
    frame = '  File "/site/lmray/on_ray/workers/workdir.py", line 21, in call_in_workdir\n    return function()'
    return f"\x1b[36mray::Worker.run()\x1b[39m (pid=7, actor_id=1234)\n{frame}\n{error}\n  hint: a second line"


def test_the_rare_error_comes_last_and_each_has_one_traceback(capsys):
    reports = {rank: make_report(f"RuntimeError: closed by peer :{5000 + rank}") for rank in range(8)}
    log_rank_failures(reports | {2: make_report("ValueError: a loose cable")})
    output = capsys.readouterr().err
    assert [line for line in output.splitlines() if line.startswith("warning: ")] == [
        "warning: ranks 0, 1, 3, 4 and 3 more failed: RuntimeError: closed by peer :5000",
        "warning: rank 2 failed: ValueError: a loose cable",
    ]
    assert output.count("in call_in_workdir") == 2 and "actor_id" not in output


def test_only_known_messages_of_the_raylet_are_dropped():
    assert handle_raylet_message("WARNING: 5 PYTHON worker processes have been started on node: 12 with address: a")
    assert not handle_raylet_message("The node with node id: 12 has been marked dead")


@pytest.mark.parametrize("error", [ValueError("a loose cable"), RemoteError("engine", "a loose cable")])
def test_a_traceback_survives_the_way_to_the_controller(error):
    with pytest.raises(type(error)) as caught, keep_traceback():
        raise error
    assert "raise error" in format_report(pickle.loads(pickle.dumps(caught.value)))


def test_a_death_hides_the_errors_that_it_causes(capsys):
    log_rank_failures({0: make_report("RuntimeError: closed by peer"), 1: DEATH})
    assert capsys.readouterr().err == "warning: rank 1 died\n"


def test_an_error_about_another_process_is_no_death(capsys):
    log_rank_failures({0: make_report("RemoteError: a rollout worker: The actor died unexpectedly")})
    assert "rank 0 failed: RemoteError: a rollout worker" in capsys.readouterr().err


def test_a_result_has_a_failed_attempt_without_its_traceback():
    with collect_warnings() as warnings:
        log_rank_failures({0: make_report("ValueError: a loose cable")})
    assert warnings == ["rank 0 failed: ValueError: a loose cable"]
