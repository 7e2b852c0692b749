"""What Ray starts for a submission, without Ray: it waits for its turn, and starts a driver again that died."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from multiprocessing import Pipe
from types import SimpleNamespace

import pytest

import lmray.cli.run
from lmray.errors import CapacityError
from lmray.launcher.supervisor import Began, Outcome, _followed
from lmray.on_ray.cluster_state import before, is_autoscaled, machines
from lmray.on_ray.jobs.supervisor import LONGEST_PAUSE_S, NODE_TIMEOUT_S, Line, await_turn, submission
from lmray.on_ray.private import JOB_CONFIG_VARIABLE
from lmray.scheduling.queue import Cluster, Machine, Needs

ONE, TWO = Needs(1, 1, 1), Needs(1, 1, 2)
CLUSTER = Cluster((Machine(2),))


@pytest.fixture
def wait(caplog):
    """Waits in the queue; returns the messages and the pauses. A poll gives the requests ahead, or raises."""

    def run(request, *polls):
        pauses, remaining = [], iter(polls)
        caplog.clear()

        def poll():
            reply = next(remaining)
            if isinstance(reply, Exception):
                raise reply
            return reply if isinstance(reply, tuple) else (reply, CLUSTER)

        await_turn(Line(request, poll), sleep=pauses.append)
        assert next(remaining, None) is None, "no more polls than needed"
        return list(caplog.messages), pauses

    return run


def test_it_says_what_it_waits_for_when_that_changes(wait):
    said, pauses = wait(ONE, [TWO, ONE, ONE], [TWO, ONE], [TWO, ONE], [ONE])
    assert said == ["waits for 1 CPU; 2 before it", "waits for 1 CPU; 1 before it", "its turn has come"]
    assert pauses == [3.0, 2.0, 2.0], "who is next looks most often"
    assert wait(ONE, []) == ([], [])


def test_a_cluster_that_does_not_answer_is_asked_again(wait):
    said, pauses = wait(ONE, ConnectionRefusedError("refused"), KeyError("data"), [])
    assert "waits for the cluster to say what runs: refused" in said and pauses == [LONGEST_PAUSE_S] * 2


def test_what_can_never_run_is_refused_with_the_numbers(wait):
    with pytest.raises(CapacityError, match="2 workers with 2 CPUs each can never run there") as caught:
        wait(Needs(2, 2, 2), [TWO])
    assert "1 machine(s), the largest: 1 with 2 CPUs" in str(caught.value)


def test_a_job_leaves_the_queue_before_the_autoscaler_has_added_its_nodes(wait):
    head = (Machine(0),)
    for cluster in (Cluster(head, ((Machine(2), 4),), grows=True), Cluster(head, grows=True)):
        assert wait(TWO, ([], cluster)) == ([], [])


def test_a_machine_that_is_gone_for_a_while_is_waited_for(wait):
    gone = ([ONE], Cluster((Machine(1),)))
    said, _ = wait(TWO, [ONE], gone, [])
    assert said[1:] == ["waits for nodes for 1 worker with 2 CPUs each", "its turn has come"]
    with pytest.raises(CapacityError, match="no nodes came in 30 min 00 s for 1 worker with 2 CPUs"):
        wait(TWO, [ONE], *[gone] * (int(NODE_TIMEOUT_S / LONGEST_PAUSE_S) + 1))


def record(id, at_ms=0, status="RUNNING", needs=ONE, entrypoint="exec python -m lmray run job.yaml"):
    """As the Jobs API gives it."""
    metadata = {"x": "y"} | (needs.told() if needs else {})
    facts = {"submission_id": id, "start_time": at_ms, "status": status, "metadata": metadata}
    return facts | {"entrypoint": entrypoint}


def test_those_before_a_job_are_earlier_and_have_not_ended():
    records = [
        record("later", 30),
        record("b", 20, needs=TWO),
        record("a", 20, "PENDING"),
        record("first", 10, "FAILED"),
        record("own", 20),
        {"submission_id": None, "start_time": 5, "status": "RUNNING", "metadata": {}, "entrypoint": ""},
    ]
    assert before("own", records, now_ms=100) == [ONE, TWO]
    assert before("a", records, now_ms=100) == []


def test_a_submission_of_plain_ray_has_a_while_to_say_what_it_needs():
    plain = {"needs": None, "entrypoint": "python jobs/run.py configs/train/demo.yaml"}
    records = [record("plain", **plain), record("other", needs=None, entrypoint="python x.py"), record("own", 1)]
    assert before("own", records, now_ms=1000) == [Needs(), None]
    assert before("own", records, now_ms=10**6) == [Needs(), Needs()]


def test_nodes_that_are_alive():
    nodes = [
        {"state": "ALIVE", "resources_total": {"CPU": 4.0, "GPU": 1.0, "accelerator_type:L4": 1}, "labels": {"a": "b"}},
        {"state": "ALIVE", "resources_total": {"memory": 1.0}},
        {"state": "DEAD", "resources_total": {"CPU": 4.0}},
    ]
    assert machines({"data": {"result": {"result": nodes}}}) == (Machine(4, 1, 0, "L4", {"a": "b"}), Machine(0, 0, 1))


@pytest.mark.parametrize(
    ("report", "grows"),
    [
        ({"nodeTypeMapping": {"8022": "node_8022"}}, False),
        ({"node_type_mapping": {"8022": "node_8022"}}, False),
        ({"nodeTypeMapping": {"8022": "headgroup"}}, True),
        (None, True),
    ],
)
def test_whether_an_autoscaler_is_there(report, grows):
    assert is_autoscaled(report) is grows


def test_a_command_looks_for_the_same_variable():
    """Without importing what it needs on a cluster only."""
    assert lmray.cli.run.JOB_VARIABLE == JOB_CONFIG_VARIABLE


def test_a_process_knows_the_submission_it_was_started_for(monkeypatch):
    monkeypatch.setattr("lmray.on_ray.jobs.supervisor.may_fork", lambda: True)
    for text in ("{}", "broken", json.dumps({"metadata": None})):
        monkeypatch.setenv(JOB_CONFIG_VARIABLE, text)
        assert submission() is None
    for told, retries in (({}, 3), ({"lmray.retries": "0"}, 0), ({"lmray.retries": "many"}, 3)):
        monkeypatch.setenv(JOB_CONFIG_VARIABLE, json.dumps({"metadata": {"job_submission_id": "x", **told}}))
        own = submission()
        assert own is not None and (own.id, own.retries) == ("x", retries)


DRIVEN = """
import os, signal, sys, threading
from lmray.on_ray.jobs import supervisor
from lmray.errors import CapacityError, RemoteError
from lmray.scheduling.queue import Cluster, Machine, Needs
assert not {{"ray", "torch", "transformers", "pydantic"}} & set(sys.modules), "it is light"

def until(condition):
    while not condition():
        threading.Event().wait(0.01)

def enrol(*given):
    {enrol}
supervisor.in_new_process = enrol
supervisor._look = lambda *_: ([], Cluster((Machine(2),)))
current = supervisor.Submission("x", {{"lmray.retries": "2"}})

def on_exit(info):
    print(info.code, info.died, info.num_signals, supervisor.died(current, info) if info.died else "")
    raise SystemExit

with supervisor.supervise_driver(current, "job.yaml", (), on_exit=on_exit) as attempt:
    print(attempt, flush=True)
    {work}
"""


def driven(work, enrol="return supervisor.Enrolled(Needs(1, 1, 1), 'http://there')"):
    """What a parent and its drivers print that do `work`."""
    code = DRIVEN.format(work=work, enrol=enrol)
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    return done.stdout.splitlines(), done.stderr


def test_a_driver_that_died_starts_again_as_often_as_it_may():
    out, errors = driven("if attempt < 2: os.kill(os.getpid(), signal.SIGKILL)")
    assert out == ["0", "1", "2", "0 False 0 "] and errors.count("ended by SIGKILL; another goes on") == 2
    out, _ = driven("os.kill(os.getpid(), signal.SIGKILL)")
    assert out[:4] == ["0", "1", "2", "-9 True 0 run x: its driver ended by SIGKILL, 3 time(s)"]
    assert "memory runs out" in out[4] and "--retries" in out[4]


def test_a_job_that_failed_with_an_error_of_its_own_does_not():
    out, errors = driven("raise OSError('broken')")
    assert out == ["0", "1 False 0 "] and "OSError: broken" in errors


@pytest.mark.parametrize(("signals", "sent"), [([15], []), ([15, 15], [signal.SIGKILL])])
def test_a_driver_hears_of_a_stop_once(monkeypatch, signals, sent):
    """Ray tells every process of a job to stop; a second signal would end a run that saves."""
    here, there = Pipe()
    there.send(Began("x", "", 3, saves=False, is_told=True))
    there.send(Outcome())
    codes, killed = iter([None, None, 0]), []
    monkeypatch.setattr(os, "kill", lambda pid, number: killed.append(number))
    _followed(SimpleNamespace(pid=1, poll=lambda: next(codes)), here, signals, print)
    assert killed == sent


def test_an_endpoint_hears_that_its_job_changed():
    heard = "heard = []; signal.signal(signal.SIGUSR1, lambda *_: heard.append(1))"
    out, _ = driven(f"{heard}; os.kill(os.getppid(), signal.SIGUSR1); until(lambda: heard)")
    assert out == ["0", "0 False 0 "]


def test_where_the_cluster_cannot_be_asked_it_begins_all_the_same():
    out, errors = driven("pass", enrol="raise RemoteError('records', 'are gone')")
    assert out == ["0", "0 False 0 "] and "begins without waiting for its turn: records: are gone" in errors


def test_what_does_not_fit_begins_no_driver():
    out, errors = driven("pass", enrol="return supervisor.Enrolled(Needs(1, 1, 8), 'http://there')")
    assert out == [] and "1 worker with 8 CPUs each can never run there" in errors
