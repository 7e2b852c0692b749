"""The demo in a store that holds an earlier one."""

from __future__ import annotations

import pytest

from lmray.cli import demo
from lmray.context import Result
from lmray.errors import ConfigError
from lmray.storage.store import run_folder
from lmray.testing.jobs import tiny_job


def test_what_an_earlier_demo_left_is_set_aside(tiny_model, tiny_data, tmp_path, monkeypatch):
    job, asked = tiny_job(tiny_model, tiny_data, tmp_path / "store"), []

    def run(job, *, anew=False):
        asked.append(anew)
        if not anew:
            raise ConfigError("run `tiny`", "is already there with other content")
        return Result("succeeded", str(run_folder(job)))

    monkeypatch.setattr(demo, "run", run)
    with pytest.raises(ConfigError):
        demo._done(job)
    assert asked == [False], "without an earlier run it is another mistake"
    run_folder(job).mkdir(parents=True)
    assert demo._done(job).status == "succeeded" and asked[1:] == [False, True]
