"""A child process that runs beside its parent."""

from __future__ import annotations

import gc
import os
import signal

import pytest

from lmray.errors import RemoteError
from lmray.launcher.spawn import start_in_subprocess
from lmray.launcher.supervised import pause_gc


def test_future_has_the_result_or_the_error():
    with start_in_subprocess(os.getppid) as parent, start_in_subprocess(int, "x") as failure:
        assert parent.result() == os.getpid()
        assert isinstance(failure.exception(), ValueError)


def test_child_does_not_outlast_the_block():
    with pytest.raises(KeyboardInterrupt), start_in_subprocess(signal.pause) as outcome:
        raise KeyboardInterrupt
    with pytest.raises(RemoteError, match="SIGKILL"):
        outcome.result(timeout=0)


def test_garbage_collection_resumes_after_a_failed_import(monkeypatch):
    monkeypatch.setattr(gc, "freeze", lambda: None)
    was_enabled = gc.isenabled()
    with pytest.raises(ImportError), pause_gc():
        assert not gc.isenabled()
        raise ImportError
    assert gc.isenabled() == was_enabled
