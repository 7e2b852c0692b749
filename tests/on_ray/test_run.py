"""`lmray.run`: dispatch to a launcher, and signals."""

from __future__ import annotations

import os
import re
import signal
import sys
import threading
from types import SimpleNamespace

import pytest

from lmray.api.runner.run import run
from lmray.context import Result
from lmray.errors import ConfigError, DataError, RemoteError
from lmray.job import Job, ServeJob
from lmray.job_kinds import JOB_KINDS
from lmray.launcher.signals import treat_sigterm_as_interrupt
from lmray.launcher.state import JobFiles
from lmray.on_ray.serve.claims import Claim
from lmray.on_ray.serve.mailbox import DriverCommand


@pytest.fixture
def launcher(monkeypatch):
    """Replaces the Ray launcher of kind `train`."""

    def put(function):
        monkeypatch.setitem(sys.modules, "lmray.on_ray.train.driver", SimpleNamespace(train=function))

    return put


@pytest.fixture(autouse=True)
def _jobs_have_no_files(monkeypatch):
    """The jobs here are stand-ins."""
    monkeypatch.setattr("lmray.launcher.input_files.collect_job_files", lambda job: JobFiles(f"name: {job.name}", {}))


def make_job(kind, name):
    if kind == "serve":
        return ServeJob.model_validate({"name": name, "model": {"source": "owner/model"}})
    return Job(kind=kind, name=name)


JOB = make_job(kind="train", name="x")


def test_job_goes_to_its_launcher(ray_cluster, launcher):
    launcher(lambda job, progress: Result("succeeded", f"{job.name} {progress}"))
    assert run(JOB, progress=False).run == "x False"


def test_launcher_error_is_unwrapped(ray_cluster, launcher):
    def fails(job, progress):
        raise RuntimeError("wrapped") from DataError("rows.jsonl:3", "bad row")

    launcher(fails)
    with pytest.raises(DataError, match="bad row"):
        run(JOB)


def test_sigterm_interrupts_as_ctrl_c_does(ray_cluster, launcher):
    def stopped(job, progress):
        try:
            os.kill(os.getpid(), signal.SIGTERM)
            threading.Event().wait()
        except KeyboardInterrupt:
            return Result("stopped", "")

    launcher(stopped)
    before = signal.getsignal(signal.SIGTERM)
    assert run(JOB).status == "stopped"
    assert signal.getsignal(signal.SIGTERM) == before


def test_sigterm_interrupts_where_sigint_is_ignored():
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)  # as in a job that Ray, nohup or a shell's & started
    try:
        with pytest.raises(KeyboardInterrupt), treat_sigterm_as_interrupt():
            os.kill(os.getpid(), signal.SIGTERM)
            threading.Event().wait()
    finally:
        signal.signal(signal.SIGINT, before)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_endpoint_runs_until_a_signal_and_shuts_down(ray_cluster, monkeypatch, capsys, number):
    stopped = []

    def serve(job, ended, plan):
        threading.Thread(target=os.kill, args=(os.getpid(), number)).start()
        return SimpleNamespace(url="http://127.0.0.1:8000", stop=lambda actor: stopped.append(job.name))

    monkeypatch.setitem(sys.modules, "lmray.on_ray.serve.endpoint", SimpleNamespace(serve=serve))
    result = run(make_job(kind="serve", name="x"))
    assert stopped == ["x"] and result.status == "stopped" and result.details == {"url": "http://127.0.0.1:8000"}
    assert "serving at http://127.0.0.1:8000" in capsys.readouterr().err


def test_endpoint_reloads_on_sigusr1_and_survives_an_invalid_job(ray_cluster, monkeypatch, capsys, caplog):
    other = make_job(kind="train", name="other")
    errors = ConfigError("file.yaml: kind", "unknown kind"), ZeroDivisionError("by zero")
    jobs = iter((make_job(kind="serve", name="new"), other, *errors))
    updated, stopped = [], []

    def reload_job():
        found = next(jobs)
        last = isinstance(found, ZeroDivisionError)
        os.kill(os.getpid(), signal.SIGTERM if last else signal.SIGUSR1)
        if isinstance(found, Exception):
            raise found
        return found

    def serve(job, ended, plan):
        os.kill(os.getpid(), signal.SIGUSR1)
        changed = {
            "update": lambda job, actor: updated.append(job.name),
            "stop": lambda actor: stopped.append(job.name),
        }
        return SimpleNamespace(name=job.name, url="http://127.0.0.1:8000", **changed)

    monkeypatch.setitem(sys.modules, "lmray.on_ray.serve.endpoint", SimpleNamespace(serve=serve))
    assert run(make_job(kind="serve", name="old"), reload_job=reload_job).status == "stopped"
    assert (updated, stopped) == (["new"], ["old"])
    stderr = capsys.readouterr().err
    assert "old: updated" in stderr and re.search(r"old: not updated.*\nfile\.yaml: kind: unknown", stderr)
    assert "kind: is `train` now" in stderr
    assert "ZeroDivisionError: by zero" in caplog.text


def test_endpoint_that_is_told_to_stop_succeeds(ray_cluster, monkeypatch):
    stopped = []

    def serve(job, ended, plan):
        claim.acquire()
        DriverCommand("x", "stop", actor="user:ann").send()
        return SimpleNamespace(url="http://127.0.0.1:8000", stop=lambda actor: stopped.append(actor))

    claim = Claim.of_endpoint("x")
    monkeypatch.setitem(sys.modules, "lmray.on_ray.serve.endpoint", SimpleNamespace(serve=serve))
    try:
        assert run(make_job(kind="serve", name="x")).status == "succeeded" and stopped == ["user:ann"]
    finally:
        claim.release()


def test_signal_stops_an_endpoint_during_startup(ray_cluster, monkeypatch):
    def serve(job, ended, plan):
        assert not ended()
        os.kill(os.getpid(), signal.SIGTERM)
        assert ended(), "while the main thread is busy"
        raise RemoteError("endpoint", "was stopped")

    monkeypatch.setitem(sys.modules, "lmray.on_ray.serve.endpoint", SimpleNamespace(serve=serve))
    assert run(make_job(kind="serve", name="x")).status == "stopped"


def test_endpoint_that_does_not_start_fails(ray_cluster, monkeypatch):
    def serve(job, ended, plan):
        raise RemoteError("endpoint", "did not start")

    monkeypatch.setitem(sys.modules, "lmray.on_ray.serve.endpoint", SimpleNamespace(serve=serve))
    with pytest.raises(RemoteError, match="did not start"):
        run(make_job(kind="serve", name="x"))


@pytest.mark.parametrize("kind", JOB_KINDS)
def test_every_function_of_the_table_loads(kind):
    loaders = [value for name, value in JOB_KINDS[kind]._asdict().items() if name.startswith("load_") and value]
    assert len(loaders) >= 4 and all(callable(load()) for load in loaders)


def test_signals_are_left_alone_outside_the_main_thread(ray_cluster, launcher):
    launcher(lambda job, progress: Result("succeeded", ""))
    outcome = []
    thread = threading.Thread(target=lambda: outcome.append(run(JOB).status))
    thread.start()
    thread.join()
    assert outcome == ["succeeded"]
