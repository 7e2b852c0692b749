"""Runs checks sequentially, each in its own process with a time limit; a crash or hang fails only that check.

A check gets a file path and writes its result there before it exits: `outcome`, `figure` and `numbers` of an `Outcome`.
All its descendants are killed with it, even reparented ones. Does not import lmray.
"""

from __future__ import annotations

import json
import os
import secrets
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

MARK = "LMRAY_GPU_CHECK"
"""Environment variable that marks all processes of a check, with a different value per check."""
LEAST_S = 10.0
"""No check starts with less time left."""
NUM_LINES = 15
"""Number of output lines shown for a failed check."""


@dataclass(frozen=True)
class Check:
    """`name` selects the check, and `does` describes it."""

    name: str
    does: str
    limit_s: float


@dataclass(frozen=True)
class Outcome:
    """The result of a check."""

    outcome: str
    """`pass`, `fail` or `skip`."""
    figure: str
    """One line: the measurement, the failure, or the reason for skipping."""
    numbers: Mapping[str, Any] = field(default_factory=dict)
    """The same in machine-readable form; JSON types."""
    check: str = ""
    seconds: float = 0.0
    last_lines: Sequence[str] = ()
    """The end of a failed check's output."""

    def to_json(self) -> dict[str, Any]:
        return asdict(self)


def in_turn(
    checks: Sequence[Check],
    command: Callable[[Check], Sequence[str]],
    folder: Path,
    *,
    total_s: float,
    environment: Mapping[str, str] | None = None,
) -> Iterator[Outcome]:
    """The outcomes of `checks`, in order. `command` returns a check's command line, to which its result path is
    appended. Logs and outcomes go to `folder`. No check runs after `total_s`."""
    deadline = time.monotonic() + total_s
    for check in checks:
        left = deadline - time.monotonic()
        if left < min(LEAST_S, check.limit_s):
            yield Outcome("skip", f"no time was left: {total_s:.0f} s were over", check=check.name)
            continue
        yield _run(check, command(check), folder / check.name, left, environment or os.environ)


def _run(check: Check, command: Sequence[str], folder: Path, left_s: float, environment: Mapping[str, str]) -> Outcome:
    folder.mkdir(parents=True, exist_ok=True)
    result_file, log, mark = folder / "outcome.json", folder / "log.txt", secrets.token_hex(8)
    result_file.unlink(missing_ok=True)
    started, limit_s = time.monotonic(), min(check.limit_s, left_s)
    with open(log, "wb") as output:
        process = subprocess.Popen(
            [*command, str(result_file)],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            env={**environment, MARK: mark},
            start_new_session=True,  # Ctrl-C is for this process only
        )
        try:
            code = process.wait(limit_s)
        except subprocess.TimeoutExpired:
            code = None
        finally:
            end_marked(mark)
            process.wait()
    found = _outcome(result_file, code, limit_s, cut=limit_s < check.limit_s)
    lines = (
        log.read_text(encoding="utf-8", errors="replace").splitlines()[-NUM_LINES:]
        if found["outcome"] == "fail"
        else ()
    )
    return Outcome(
        **{**found, "check": check.name, "seconds": round(time.monotonic() - started, 1), "last_lines": lines}
    )


def _outcome(result_file: Path, code: int | None, limit_s: float, *, cut: bool) -> dict[str, Any]:
    """`code`: the exit code, or None after a timeout. `cut`: the total time limit caused it."""
    if code is None and cut:
        return {"outcome": "skip", "figure": f"cut off after {limit_s:.0f} s, when the time for all checks was over"}
    if code is None:
        return {"outcome": "fail", "figure": f"timed out after {limit_s:g} s"}
    if result_file.is_file():
        return json.loads(result_file.read_text(encoding="utf-8"))
    how = f"was ended by {signal.Signals(-code).name}" if code < 0 else f"ended with exit code {code}"
    return {"outcome": "fail", "figure": f"{how} before it reported an outcome"}


def end_marked(mark: str) -> None:
    """Kills all processes whose environment has `mark`, anywhere in the process tree, and those they start
    meanwhile."""
    while found := [pid for pid in _processes() if _has(pid, mark)]:
        for pid in found:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.05)


def _processes() -> Iterator[int]:
    return (int(path.name) for path in Path("/proc").iterdir() if path.name.isdigit())


def _has(pid: int, mark: str) -> bool:
    try:  # a zombie has no environment to read
        return f"{MARK}={mark}".encode() in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    except OSError:
        return False
