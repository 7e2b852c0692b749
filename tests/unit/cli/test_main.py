"""The command line as a whole: help, exit codes, output streams and error format."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys

import pytest

import lmray
import lmray.api.runner.run
from lmray.cli import run as run_commands
from lmray.cli.output import format_table
from lmray.context import Result
from lmray.errors import CapacityError, RemoteError
from lmray.store.metrics.counter import ProgressCounter

pytestmark = pytest.mark.integration

COMMANDS = ("run", "submit", "jobs", "check", "show", "schema", "evaluate", "artifacts", "chat", "demo", "doctor")
COMMANDS += ("report", "bench", "new")


def test_help_names_every_command_and_exits_0(cli):
    result = cli("--help")
    assert result.code == 0
    for command in COMMANDS:
        assert f"\n  {command} " in result.out
    assert cli("--version").out == lmray.__version__ + "\n"


@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_has_help(cli, command):
    result = cli(command, "--help")
    assert result.code == 0 and "Usage: lmray" in result.out


def test_help_imports_nothing_heavy():
    code = (
        "import sys\nfrom lmray.cli import main\n"
        "try:\n    main(['run', '--help'])\nexcept SystemExit:\n    pass\n"
        "heavy = {'torch', 'ray', 'transformers', 'numpy', 'yaml'} & set(sys.modules)\n"
        "assert not heavy, heavy"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(("library", "freed"), [("triton", True), ("another", False)])
def test_final_gc_is_skipped_unless_triton_is_imported(tmp_path, library, freed):
    """The stand-in object references itself, as types do, and prints when it is freed."""
    code = "import os\nclass Held:\n    def __del__(self, write=os.write): write(1, b'freed')\nheld = Held()\n"
    (tmp_path / f"{library}.py").write_text(f"{code}held.held = held", encoding="utf-8")
    environment = {**os.environ, "PYTHONPATH": str(tmp_path)}
    command = [sys.executable, "-c", f"import {library}; from lmray.cli import main; main(['--version'])"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    assert ("freed" in done.stdout) is freed


def test_unknown_command_exits_2(cli):
    result = cli("trian")
    assert result.code == 2 and "No such command 'trian'" in result.err and result.out == ""


def test_missing_file_exits_2_without_traceback(cli):
    result = cli("run", "nothing.yaml")
    assert (result.code, result.out) == (2, "")
    assert result.err.startswith("error: nothing.yaml: cannot be read: No such file or directory\n  hint: ")
    assert "job file" in result.err and result.err.count("\n") == 2


def test_json_error_is_one_object_on_stdout(cli, train_file):
    result = cli("run", train_file, "adaptr=1", "--json")
    assert result.code == 2 and "did you mean `adapter`?" in result.err
    printed = json.loads(result.out)
    assert printed["status"] == "failed" and "adaptr: unknown key" in printed["error"]


@pytest.fixture
def runner(monkeypatch):
    """Replaces `lmray.api.runner.run.run`, and returns the jobs that it is called with."""

    def put(outcome):
        calls = []

        def run(job, **options):
            calls.append(job)
            print("a library talks")
            if isinstance(outcome, BaseException):
                raise outcome
            return outcome

        monkeypatch.setattr(lmray.api.runner.run, "run", run)
        return calls

    return put


def test_run_prints_the_result_and_nothing_else_with_json(cli, runner, train_file):
    calls = runner(Result("succeeded", "/store/runs/実験", "関数@12", {"eval.loss": 1.25, "eval.f1": 0.5}, 3.0))
    result = cli("run", train_file, "train.max_steps=7", "--json")
    assert result.code == 0 and calls[0].train.max_steps == 7
    assert json.loads(result.out) == {
        "status": "succeeded",
        "run": "/store/runs/実験",
        "artifact": "関数@12",
        "metrics": {"eval.loss": 1.25, "eval.f1": 0.5},
        "seconds": 3.0,
    }
    assert "実験" in result.out, "names stay readable"
    assert "a library talks" in result.err


def test_run_prints_summary(cli, runner, train_file):
    runner(Result("succeeded", "/store/runs/実験", "関数@12", {"eval.loss": 1.25, "eval.f1": 0.5}, 65.0))
    result = cli("run", train_file)
    assert "succeeded in 1 min 05 s" in result.out
    assert "artifact  関数@12" in result.out and "eval.loss  1.25" in result.out and "eval.f1    0.5" in result.out


def test_run_prints_confidence_interval_of_gain(cli, runner, train_file):
    deltas = {"tuned": {"eval.loss": {"delta": -0.5, "low": -0.75, "high": -0.25, "num_examples": 6}}}
    runner(Result("succeeded", "/r", metrics={"eval.loss": 1.25, "base.loss": 1.75}, details={"deltas": deltas}))
    result = cli("run", train_file).out
    assert "eval.loss  1.25  (-0.5 [-0.75, -0.25] vs. base, 95% CI)\n" in result and "base.loss  1.75\n" in result


def test_error_during_interrupt_exits_130(cli, runner, train_file):
    secondary = RuntimeError("release unlocked lock")
    secondary.__context__ = KeyboardInterrupt()
    runner(secondary)
    assert cli("run", train_file).code == 130
    runner(RuntimeError("release unlocked lock"))
    assert cli("run", train_file).code == 1


@pytest.mark.parametrize(("status", "code"), run_commands.EXIT_CODES.items())
def test_exit_code_follows_run_status(cli, runner, train_file, status, code):
    runner(Result(status, "/store/runs/実験"))
    assert cli("run", train_file).code == code


@pytest.mark.parametrize(
    ("error", "code"),
    [(CapacityError("resources", "no GPU"), 2), (RemoteError("run", "broke"), 1), (KeyboardInterrupt(), 130)],
)
def test_exit_code_follows_error_type(cli, runner, train_file, error, code):
    runner(error)
    result = cli("run", train_file, "--json")
    assert result.code == code
    assert json.loads(result.out)["status"] == ("stopped" if code == 130 else "failed")


def test_unexpected_error_is_one_line_with_debug_hint(cli, runner, train_file, monkeypatch):
    runner(ZeroDivisionError("Traceback ...\nthe last line\n"))
    result = cli("run", train_file)
    assert result.code == 1 and "Traceback" not in result.err
    assert "error: unexpected ZeroDivisionError: the last line" in result.err and "LMRAY_DEBUG=1" in result.err
    monkeypatch.setenv("LMRAY_DEBUG", "1")
    assert "Traceback (most recent call last)" in cli("run", train_file).err


def test_non_latin_names_survive_latin_1_terminal(train_file):
    environment = {**os.environ, "PYTHONIOENCODING": "latin-1", "PYTHONUTF8": "0"}
    done = subprocess.run(
        [sys.executable, "-m", "lmray", "show", str(train_file)], capture_output=True, env=environment, check=False
    )
    assert done.returncode == 0 and "name: 実験" in done.stdout.decode("utf-8")


def test_jobs_run_py_is_lmray_run(train_file):
    script = lmray.__file__.replace("lmray/__init__.py", "jobs/run.py")
    done = subprocess.run(
        [sys.executable, script, str(train_file), "trian=1"], capture_output=True, text=True, check=False
    )
    assert done.returncode == 2 and "did you mean `train`?" in done.stderr


@pytest.mark.parametrize("doing", ["read", "tokenize"])
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_during_data_preparation_leaves_no_partial_files(cli, train_file, tmp_path, monkeypatch, number, doing):
    monkeypatch.setattr(
        ProgressCounter, "update", lambda self, done: os.kill(os.getpid(), number) if self.label == doing else None
    )
    result = cli("run", train_file, "--json")
    assert result.code == 130 and json.loads(result.out)["status"] == "stopped"
    cached = [path for path in (tmp_path / "cache" / "tokenised").glob("*") if path.suffix != ".lock"]
    assert cached == [] and not list((tmp_path / "cache").rglob("*.tmp")) and not (tmp_path / "store" / "runs").exists()


def test_a_table_aligns_wide_characters():
    assert format_table(("名前", "n"), [("a", 1), ("関数", 22)]).splitlines() == ["名前  n", "a     1", "関数  22"]


def test_piped_job_is_not_read_early(tmp_path, train_file):
    os.mkfifo(tmp_path / "pipe")
    assert run_commands._read_job_tree(str(tmp_path / "pipe"), ()) == {}
    assert run_commands._read_job_tree(str(train_file), ["name=another"])["name"] == "another"
