"""The check runner, with stub checks: shell scripts that pass, crash, hang, or leave processes behind."""

from __future__ import annotations

from pathlib import Path

from lmray.testing.waiting import wait_until
from tests.gpu.turns import Check, Outcome, in_turn

PASSES = """echo '{"outcome": "pass", "figure": "1 of 1", "numbers": {"of": 1}}' > "$0" """
DIES = "echo one; echo the last word >&2; kill -SEGV $$"
HANGS = "exec sleep 1000"


def run(folder: Path, *scripts: str, limit_s: float = 60.0, total_s: float = 600.0) -> list[Outcome]:
    checks = [Check(f"check-{number}", script, limit_s) for number, script in enumerate(scripts)]
    return list(in_turn(checks, lambda check: ["bash", "-c", check.does], folder, total_s=total_s))


def test_outcome_is_reported(tmp_path):
    (found,) = run(tmp_path, PASSES)
    assert (found.check, found.outcome, found.figure, found.numbers) == ("check-0", "pass", "1 of 1", {"of": 1})
    assert found.last_lines == ()


def test_crash_fails_with_last_lines_and_later_checks_run(tmp_path):
    died, empty, passed = run(tmp_path, DIES, "exit 3", PASSES)
    assert (died.outcome, died.figure) == ("fail", "was ended by SIGSEGV before it reported an outcome")
    assert list(died.last_lines) == ["one", "the last word"]
    assert (empty.outcome, empty.figure) == ("fail", "ended with exit code 3 before it reported an outcome")
    assert passed.outcome == "pass"


def test_stale_outcome_is_ignored(tmp_path):
    assert [one.outcome for one in (*run(tmp_path, PASSES), *run(tmp_path, "exit 0"))] == ["pass", "fail"]


def test_hanging_check_is_killed_and_later_checks_run(tmp_path):
    checks = [Check("hangs", HANGS, 0.5), Check("passes", PASSES, 60.0)]
    hung, passed = in_turn(checks, lambda check: ["bash", "-c", check.does], tmp_path, total_s=600.0)
    assert (hung.outcome, hung.figure) == ("fail", "timed out after 0.5 s")
    assert passed.outcome == "pass"


def test_total_time_limit_cuts_checks_off(tmp_path, monkeypatch):
    monkeypatch.setattr("tests.gpu.turns.LEAST_S", 0.2)
    cut, late = run(tmp_path, HANGS, PASSES, total_s=0.5)
    assert (cut.outcome, late.outcome) == ("skip", "skip")
    assert cut.figure.startswith("cut off after") and late.figure.startswith("no time was left")


def test_leftover_processes_are_killed(tmp_path):
    """Like Ray's processes, which have their own sessions and hold GPU memory."""
    pid = tmp_path / "pid"
    leaves = (
        f"setsid bash -c 'echo $$ > {pid}.tmp; mv {pid}.tmp {pid}; exec sleep 1000' & until [ -f {pid} ]; do :; done; "
    )
    (found,) = run(tmp_path, leaves + PASSES)
    assert found.outcome == "pass"
    wait_until(lambda: not alive(int(pid.read_text())), "the process to be gone", timeout_s=10.0)


def alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False
