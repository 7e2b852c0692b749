"""`lmray demo` in a store that holds an earlier demo."""

from __future__ import annotations

import pytest

from lmray.cli import demo
from lmray.context import Result
from lmray.errors import ConfigError
from lmray.storage.store import run_folder
from lmray.testing.jobs import tiny_job


def test_earlier_demo_run_is_archived(tiny_model, tiny_data, tmp_path, monkeypatch):
    job, calls = tiny_job(tiny_model, tiny_data, tmp_path / "store"), []

    def run(job, *, restart=False):
        calls.append(restart)
        if not restart:
            raise ConfigError("run `tiny`", "already exists with different content")
        return Result("succeeded", str(run_folder(job)))

    monkeypatch.setattr(demo, "run", run)
    with pytest.raises(ConfigError):
        demo._run_job(job)
    assert calls == [False], "without an earlier run, the error is not retried"
    run_folder(job).mkdir(parents=True)
    assert demo._run_job(job).status == "succeeded" and calls[1:] == [False, True]
