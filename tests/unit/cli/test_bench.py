from typer.testing import CliRunner

from lmray.cli.app import app
from lmray.errors import ConfigError


def test_unknown_benchmark_lists_available_ones():
    error = CliRunner().invoke(app, ["bench", "trein"]).exception
    assert isinstance(error, ConfigError)
    assert error.hint == "did you mean `train`?" and "train" in (error.allowed or "")


def test_extra_arguments_are_passed_to_benchmark(monkeypatch):
    called = []
    monkeypatch.setattr("subprocess.call", lambda command: called.append(command) or 3)
    result = CliRunner().invoke(app, ["bench", "train", "--steps", "5", "--out", "x.md"])
    assert result.exit_code == 3
    assert called[0][2:] == ["--steps", "5", "--out", "x.md"] and called[0][1].endswith("train.py")
