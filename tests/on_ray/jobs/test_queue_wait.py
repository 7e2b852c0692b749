"""The supervisor of a submission, without Ray: waits in the queue and restarts a dead driver."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from multiprocessing import Pipe
from types import SimpleNamespace

import pytest

import lmray.cli.run
from lmray.errors import CapacityError
from lmray.launcher.records import encode_record
from lmray.launcher.state import JobRecord, Waiting
from lmray.launcher.supervisor import ChildOutcome, _Monitor
from lmray.launcher.tracker import JobTracker
from lmray.on_ray.dashboard.cluster_state import (
    add_published_metadata,
    is_autoscaled,
    list_unfinished,
    parse_nodes,
    read_request,
)
from lmray.on_ray.jobs import queue
from lmray.on_ray.jobs.queue import MAX_PAUSE_S, NODE_TIMEOUT_S, QueuePosition, await_turn, get_current_submission
from lmray.on_ray.private import JOB_CONFIG_VARIABLE
from lmray.scheduling.admission import QueuedJob, QueueState
from lmray.scheduling.endpoints import Endpoint, Replica
from lmray.scheduling.queue import Cluster, NodeSpec, ResourceRequest, shares_machine

ONE, TWO = ResourceRequest(1, 1, 1), ResourceRequest(1, 1, 2)
CLUSTER = Cluster((NodeSpec(2),))


def to_state(ahead, cluster=CLUSTER, endpoints=()):
    return QueueState(tuple(QueuedJob(str(index), one) for index, one in enumerate(ahead)), cluster, endpoints)


@pytest.fixture
def wait(caplog):
    """Waits in the queue; returns the messages and the pauses. A poll gives the requests ahead, or raises. The last
    one is given twice, since a job looks again before it starts."""

    def run(request, *polls):
        pauses, remaining = [], iter([*polls, polls[-1]])
        caplog.clear()

        def poll():
            reply = next(remaining)
            if isinstance(reply, Exception):
                raise reply
            return to_state(*reply) if isinstance(reply, tuple) else to_state(reply)

        await_turn(QueuePosition(QueuedJob("own", request), poll, bool), sleep=pauses.append)
        assert next(remaining, None) is None, "no more polls than needed"
        return list(caplog.messages), pauses

    return run


def test_wait_reason_is_logged_when_it_changes(wait):
    messages, pauses = wait(ONE, [TWO, ONE, ONE], [TWO, ONE], [TWO, ONE], [ONE])
    assert messages == [
        "waits for 1 CPU; 2 ahead in the queue",
        "waits for 1 CPU; 1 ahead in the queue",
        "its turn has come",
    ]
    assert pauses == [3.0, 2.0, 2.0], "the next job polls most often"
    assert wait(ONE, []) == ([], [])


def test_unresponsive_cluster_is_polled_again(wait):
    messages, pauses = wait(ONE, ConnectionRefusedError("refused"), KeyError("data"), [])
    assert "waits for the cluster to list its jobs: refused" in messages and pauses == [MAX_PAUSE_S] * 2


def test_oversized_job_is_refused_with_the_numbers(wait):
    with pytest.raises(CapacityError, match="2 workers with 2 CPUs each can never run") as caught:
        wait(ResourceRequest(2, 2, 2), [TWO])
    assert "1 node(s), the largest: 1 with 2 CPUs" in str(caught.value)


def test_a_job_leaves_the_queue_before_the_autoscaler_has_added_its_nodes(wait):
    head = (NodeSpec(0),)
    for cluster in (Cluster(head, ((NodeSpec(2), 4),), is_autoscaled=True), Cluster(head, is_autoscaled=True)):
        assert wait(TWO, ([], cluster)) == ([], [])


def test_temporarily_missing_node_is_awaited(wait):
    gone = ([ONE], Cluster((NodeSpec(1),)))
    messages, _ = wait(TWO, [ONE], gone, [])
    assert messages[1:] == ["waits for nodes for 1 worker with 2 CPUs each", "its turn has come"]
    with pytest.raises(CapacityError, match="no nodes arrived within 30 min 00 s for 1 worker with 2 CPUs"):
        wait(TWO, [ONE], *[gone] * (int(NODE_TIMEOUT_S / MAX_PAUSE_S) + 1))


def record(id, at_ms=0, status="RUNNING", needs=ONE, entrypoint="exec python -m lmray run job.yaml"):
    """A record of the Jobs API."""
    metadata = {"x": "y"} | (needs.to_metadata() if needs else {})
    facts = {"submission_id": id, "start_time": at_ms, "status": status, "metadata": metadata}
    return facts | {"entrypoint": entrypoint}


def read_requests(records, now_ms):
    return [read_request(job, now_ms) for job in list_unfinished(records)]


def test_the_queue_has_the_unfinished_submissions_oldest_first():
    records = [
        record("later", 30),
        record("b", 20, needs=TWO),
        record("a", 20, "PENDING"),
        record("first", 10, "FAILED"),
        record("own", 20),
        {"submission_id": None, "start_time": 5, "status": "RUNNING", "metadata": {}, "entrypoint": ""},
    ]
    assert [job["submission_id"] for job in list_unfinished(records)] == ["a", "b", "own", "later"]


def test_job_beside_an_endpoint_is_told_so_and_waits_without_limit(wait):
    blocked = ([], CLUSTER, (Endpoint("chat", (Replica(ONE),)),))
    (message, end), _ = wait(TWO, *[blocked] * (int(NODE_TIMEOUT_S / MAX_PAUSE_S) + 2), [])
    assert "1 worker with 2 CPUs" in message and "`chat` holds 1 CPU" in message and end == "its turn has come"


def test_job_that_cannot_look_again_takes_its_mark_back():
    marks, states = [], [to_state([])]
    position = QueuePosition(QueuedJob("own", ONE), states.pop, marks.append)
    assert position.check() is not None and marks == [True, False]


def test_marker_shows_that_a_job_has_left_the_queue_even_if_it_could_not_join(monkeypatch, tmp_path):
    marker, at_exit = tmp_path / "job-started-x", []
    marker.touch()  # of a killed submission with this id

    def join(*given):
        assert not marker.exists()
        at_exit.insert(0, None)
        raise OSError("no GCS")

    monkeypatch.setattr(queue, "find_log_folder", lambda current: tmp_path)
    monkeypatch.setattr(queue, "call_in_subprocess", join)
    monkeypatch.setattr(queue.signal, "signal", lambda *given: signal.SIG_DFL)
    monkeypatch.setattr(queue.atexit, "register", lambda *call: at_exit.append(call))
    queue.wait_in_queue(queue.Submission("x", {}), "job.yaml", (), print)
    assert marker.exists()

    _, (remove,) = at_exit
    remove()
    assert not list(tmp_path.iterdir())


def test_only_a_single_machine_without_gpus_to_share_out_is_shared_by_default():
    laptop, on_gpu = Cluster((NodeSpec(2, 1),)), ResourceRequest(1, 1, None, 1)
    assert shares_machine("auto", ONE, laptop) and shares_machine("auto", on_gpu, laptop)
    assert not shares_machine("reserved", ONE, laptop) and not shares_machine("auto", ResourceRequest(2, 2, 1), laptop)
    growing = Cluster(laptop.nodes, ((NodeSpec(8), 2),), is_autoscaled=True)
    for cluster in (Cluster((NodeSpec(8, 4),)), Cluster(laptop.nodes * 2), Cluster((NodeSpec(2),)), growing):
        assert not shares_machine("auto", on_gpu, cluster) and shares_machine("shared", on_gpu, cluster)


def test_plain_submission_has_time_to_publish_its_request():
    plain = {"needs": None, "entrypoint": "python jobs/run.py configs/train/demo.yaml"}
    records = [record("plain", **plain), record("other", needs=None, entrypoint="python x.py")]
    assert read_requests(records, now_ms=1000) == [ResourceRequest(), None]
    assert read_requests(records, now_ms=10**6) == [ResourceRequest(), ResourceRequest()]


def test_published_records_complete_plain_jobs_and_updated_endpoints():
    plain = record("plain", needs=None, entrypoint="python jobs/run.py job.yaml")
    endpoint = record("endpoint")
    endpoint["metadata"]["lmray.kind"] = "serve"
    jobs = [job | {"driver_node_id": "n"} for job in (plain, endpoint, record("submitted"))]
    fetched, known = [], {}

    def fetch(path):
        fetched.append(id := "plain" if "plain" in path else "endpoint")
        kind = "serve" if id == "endpoint" else "train"
        return encode_record(JobRecord(id, 0.0, kind=kind, name="n", resources=TWO.to_metadata()))

    for _ in range(2):
        assert read_requests(add_published_metadata(jobs, fetch, known), now_ms=1) == [TWO, TWO, ONE]
    assert fetched == ["plain", "endpoint", "endpoint"], "only an endpoint's request can change"
    assert read_requests(add_published_metadata(jobs, lambda path: "404"), now_ms=1) == [ONE, None, ONE]


def test_wait_reaches_the_record():
    events, polls = [], iter([[TWO], [], []])
    position = QueuePosition(QueuedJob("own", ONE), lambda: to_state(next(polls)), bool)
    await_turn(position, report=events.append, sleep=abs)
    assert events == [Waiting("waits for 1 CPU; next in line"), Waiting("")]


def test_only_live_nodes_are_parsed():
    nodes = [
        {"state": "ALIVE", "resources_total": {"CPU": 4.0, "GPU": 1.0, "accelerator_type:L4": 1}, "labels": {"a": "b"}},
        {"state": "ALIVE", "resources_total": {"memory": 1.0}},
        {"state": "DEAD", "resources_total": {"CPU": 4.0}},
    ]
    assert parse_nodes({"data": {"result": {"result": nodes}}}) == (
        NodeSpec(4, 1, 0, "L4", {"a": "b"}),
        NodeSpec(0, 0, 1),
    )


@pytest.mark.parametrize(
    ("report", "grows"),
    [
        ({"nodeTypeMapping": {"8022": "node_8022"}}, False),
        ({"node_type_mapping": {"8022": "node_8022"}}, False),
        ({"nodeTypeMapping": {"8022": "headgroup"}}, True),
        (None, True),
    ],
)
def test_autoscaler_is_detected(report, grows):
    assert is_autoscaled(report) is grows


def test_cli_uses_the_same_variable():
    """It has its own copy, to avoid importing cluster code."""
    assert lmray.cli.run.JOB_VARIABLE == JOB_CONFIG_VARIABLE


def test_current_submission_is_read_from_the_environment(monkeypatch):
    for text in ("{}", "broken", json.dumps({"metadata": None})):
        monkeypatch.setenv(JOB_CONFIG_VARIABLE, text)
        assert get_current_submission() is None
    for metadata, retries in (({}, 3), ({"lmray.retries": "0"}, 0), ({"lmray.retries": "many"}, 3)):
        monkeypatch.setenv(JOB_CONFIG_VARIABLE, json.dumps({"metadata": {"job_submission_id": "x", **metadata}}))
        current = get_current_submission()
        assert current is not None and (current.id, current.retries) == ("x", retries)


SUPERVISOR = """
import sys
from lmray.cli.run import make_driver
from lmray.errors import RemoteError
from lmray.launcher.supervisor import supervise
from lmray.launcher.tracker import JobTracker
from lmray.on_ray.jobs import queue
from lmray.scheduling.queue import Cluster, NodeSpec, ResourceRequest
assert not {{"ray", "torch", "transformers", "pydantic"}} & set(sys.modules), "it is light"

def join(*given):
    {join}
queue.call_in_subprocess = join
queue.QueueReader.read = lambda reader: queue.QueueState((), Cluster((NodeSpec(2),)))
current = queue.Submission("x", {{"lmray.retries": "2"}})
tracker = JobTracker(current.id, retries=current.retries)
queue.wait_in_queue(current, "job.yaml", (), tracker)
info = supervise(make_driver(exec, (sys.argv[1], {{}}), as_json=False, is_submitted=True), tracker)
code = info.code if info.died else info.outcome.value
print(code, info.died, info.num_signals, current.make_error(info) if info.died else "")
"""
DRIVER = """
import os, signal, threading
from lmray.launcher.supervised import SupervisedProcess

def until(condition):
    while not condition():
        threading.Event().wait(0.01)

print(attempt := SupervisedProcess.get().attempt, flush=True)
"""


def run_driver(work, join="return queue.QueueEntry(ResourceRequest(1, 1, 1), 'http://there')"):
    """The stdout lines and stderr of a supervisor and its drivers, which run `work`."""
    command = [sys.executable, "-c", SUPERVISOR.format(join=join), DRIVER + work]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return done.stdout.splitlines(), done.stderr


def test_dead_driver_restarts_up_to_the_retries():
    out, errors = run_driver("if attempt < 2: os.kill(os.getpid(), signal.SIGKILL)")
    assert out == ["0", "1", "2", "0 False 0 "] and errors.count("ended by SIGKILL; restarting") == 2
    out, _ = run_driver("os.kill(os.getpid(), signal.SIGKILL)")
    assert out[:4] == ["0", "1", "2", "-9 True 0 run x: its driver ended by SIGKILL, 3 time(s)"]
    assert "out of memory" in out[4] and "--retries" in out[4]


def test_driver_that_raises_is_not_restarted():
    out, errors = run_driver("raise OSError('broken')")
    assert out == ["0", "1 False 0 "] and "OSError: broken" in errors


@pytest.mark.parametrize(("signals", "sent"), [([15], []), ([15, 15], [signal.SIGKILL])])
def test_driver_gets_a_stop_signal_only_once(signals, sent):
    """Ray signals every process of a job; a second signal would kill a run that is saving."""
    here, there = Pipe()
    there.send(ChildOutcome())
    codes, killed = iter([None, None, 0]), []
    child = SimpleNamespace(poll=lambda: next(codes), send_signal=killed.append)
    _Monitor(here, JobTracker(), print).wait(child, signals, forwards_first=False)
    assert killed == sent


def test_sigusr1_is_forwarded_to_the_driver():
    heard = "heard = []; signal.signal(signal.SIGUSR1, lambda *_: heard.append(1))"
    out, _ = run_driver(f"{heard}; os.kill(os.getppid(), signal.SIGUSR1); until(lambda: heard)")
    assert out == ["0", "0 False 0 "]


def test_job_starts_if_the_queue_cannot_be_joined():
    out, errors = run_driver("pass", join="raise RemoteError('records', 'are gone')")
    assert out == ["0", "0 False 0 "] and "in the queue: records: are gone" in errors


def test_oversized_job_starts_no_driver():
    out, errors = run_driver("pass", join="return queue.QueueEntry(ResourceRequest(1, 1, 8), 'http://there')")
    assert out == [] and "1 worker with 8 CPUs each can never run" in errors
