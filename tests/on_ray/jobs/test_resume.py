"""`lmray jobs resume`, with a real store, and fakes for the cluster and the clock."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from ray.job_submission import JobStatus

from lmray.errors import ConfigError, RemoteError
from lmray.launcher.job_files import INPUTS_FOLDER, save_job_files
from lmray.launcher.listing import find_stored_job, read_stored_jobs
from lmray.launcher.records import LOST_AFTER_S, PREEMPTED_KEY, encode_record, get_record_key, get_record_name
from lmray.launcher.resumption import give_up, give_up_endpoint, select_lost
from lmray.launcher.state import DriverAttempt, JobFiles, JobRecord
from lmray.launcher.stop_deadline import MAX_STOP_WAIT_S, STOP_WAIT_VARIABLE
from lmray.on_ray.dashboard.cluster_state import UNFINISHED_JOBS_PATH
from lmray.on_ray.jobs import resume
from lmray.on_ray.jobs.resume import resume_job, resume_lost_jobs
from lmray.on_ray.runtime_env import use_runtime_env
from lmray.scheduling.queue import HAD_TURN_KEY, ResourceRequest, parse_request
from lmray.store.storage.file_store import FileStore

LONG_AGO = 1.7e9


class World:
    """A store, a cluster, and a clock that moves only when the command sleeps."""

    def __init__(self, folder: Path):
        self.store = FileStore(folder)
        self.infos = []
        self.submitted = []
        self.dashboard = {}
        self.slept_s = 0.0
        self.on_sleep = lambda: None
        self.on_submit = lambda: None

    def add(self, id, job_files=None, **fields):
        """A submission that was lost long ago, unless `fields` say otherwise."""
        moment = LONG_AGO + len(self.store.list("jobs"))
        record = JobRecord(id, moment, LONG_AGO + 100, host="old-head", kind="train", name=id, owner="ana")
        record = replace(record, **{"origin": "submission", "has_job_file": True, **fields})
        save_job_files(self.store, record, job_files or JobFiles(f"name: {record.name}"))
        return self.write(record)

    def write(self, record):
        self.store.put(get_record_key(record), encode_record(record))
        return record

    def add_info(self, id, status, metadata=None):
        entry = SimpleNamespace(
            submission_id=id, status=JobStatus(status), metadata=metadata, start_time=LONG_AGO * 1e3
        )
        self.infos.append(entry)

    def start_job(self, client, *, entrypoint, submission_id, runtime_env, metadata):
        self.on_submit()
        assert submission_id not in [info.submission_id for info in self.infos]
        folder = Path(runtime_env.get("working_dir", self.store.root / "none"))  # an image gets no folder
        files = {str(file.relative_to(folder)): file.read_text() for file in folder.rglob("*") if file.is_file()}
        self.add_info(submission_id, "PENDING", metadata)
        self.submitted.append(
            SimpleNamespace(id=submission_id, command=entrypoint, files=files, env=runtime_env, metadata=metadata)
        )

    def time(self):
        return time.time() + self.slept_s

    monotonic = time

    def sleep(self, seconds):
        self.slept_s += seconds
        self.on_sleep()

    def resume_lost(self):
        """The ids that this call has submitted."""
        num_before = len(self.submitted)
        self.outcomes = list(resume_lost_jobs(self.store))
        return [job.id for job in self.submitted[num_before:]]


@pytest.fixture
def world(tmp_path, monkeypatch):
    world = World(tmp_path)
    monkeypatch.setattr(resume, "connect", lambda address: SimpleNamespace(get_address=lambda: "http://there"))
    monkeypatch.setattr(resume, "list_jobs", lambda address: list(world.infos))
    monkeypatch.setattr(resume, "start_job", world.start_job)
    monkeypatch.setattr(resume, "query_dashboard", lambda client, path: world.dashboard.get(path))
    monkeypatch.setattr(resume, "time", world)
    return world


def test_lost_jobs_come_back_in_their_order_and_once(world):
    world.add("second", state="waiting", submitted_at=2.0)
    world.add("first", state="waiting", submitted_at=1.0)
    world.add("running", submitted_at=3.0, attempts=(DriverAttempt(1.0),))
    assert world.resume_lost() == ["running-2", "first-2", "second-2"]
    assert world.resume_lost() == [] and world.slept_s == 0
    assert find_stored_job(world.store, "first").resumed_as == "first-2"


def test_a_job_stays_lost_and_unclaimed_until_the_other_release_has_left(world):
    world.add("lost")
    world.add("boxed", JobFiles("kind: train", runtime_env={"image_uri": "own-image"}))
    other = {"submission_id": "router-1", "metadata": {"lmray.version": "0.5.0"}, "runtime_env": {}}
    world.dashboard[UNFINISHED_JOBS_PATH] = {"data": {"result": {"result": [other]}}}

    assert world.resume_lost() == ["boxed-2"], "only its image knows its release"
    assert "router-1" in str(world.outcomes[0].error)
    assert find_stored_job(world.store, "lost").resumed_as == ""

    world.dashboard.clear()
    assert world.resume_lost() == ["lost-2"] and world.slept_s == 0


def test_a_job_comes_back_as_it_was_submitted(world, capsys):
    request = ResourceRequest(2, 2, 4)
    runtime_env = {"pip": {"packages": ["own"]}, "env_vars": {"MODE": "fast", "HF_TOKEN": None}}
    job_files = JobFiles("kind: train", {"data/rows.jsonl": b"rows"}, "sub folder", runtime_env)
    world.add("tuned-0123456789-2", job_files, resources=request.to_metadata(), retries=7)
    world.resume_lost()

    (job,) = world.submitted
    assert job.id == "tuned-0123456789-3", "where `lmray submit` looks for it"
    assert job.files == {"job.yaml": "kind: train", "data/rows.jsonl": "rows"} and "cd 'sub folder' &&" in job.command
    assert parse_request(job.metadata) == request and job.metadata["lmray.retries"] == "7"
    assert job.env["pip"] == runtime_env["pip"] and job.env["env_vars"]["MODE"] == "fast"
    assert {"ana", world.store.location} <= set(job.env["env_vars"].values())
    assert "HF_TOKEN" not in job.env["env_vars"] and "HF_TOKEN" in capsys.readouterr().err


@pytest.mark.parametrize(("stored_s", "resumed_s"), [(None, MAX_STOP_WAIT_S), (120, 120)])
def test_a_resumed_job_gets_the_time_to_save_unless_its_user_chose_one(world, stored_s, resumed_s):
    variables = {} if stored_s is None else {STOP_WAIT_VARIABLE: str(stored_s)}
    world.add("large", JobFiles("kind: train", runtime_env={"env_vars": variables}))
    world.resume_lost()
    assert world.submitted[0].env["env_vars"][STOP_WAIT_VARIABLE] == str(resumed_s)


@pytest.mark.parametrize("has_archived", [False, True])
def test_restart_archives_once(world, has_archived):
    world.add("again", restart=True, has_archived=has_archived)
    world.resume_lost()
    assert ("--restart" in world.submitted[0].command) != has_archived


def test_what_is_not_lost_or_not_ours_stays(world):
    world.add("stopped", state="stopped")
    world.add("killed-while-stopping", state="stopping")
    world.add("failed", state="failed")
    world.add("done", outcome={"status": "succeeded"})
    world.add("team", origin="managed")
    world.add("release.train", origin="pipeline")
    world.add("local", origin="local")
    world.add("released", origin="", has_job_file=False)
    world.add("stopped-by-ray")
    world.add_info("stopped-by-ray", "STOPPED")
    world.add("endpoint", kind="serve")
    give_up_endpoint(world.store, "endpoint")
    world.add("shut-down", state="stopping", is_interrupted=True)
    assert world.resume_lost() == ["shut-down-2"]

    for id in ("done", "team", "release.train", "released", "unknown"):
        with pytest.raises(ConfigError):
            resume_job(id, world.store)
    with pytest.raises(ConfigError, match="--stopped"):
        resume_job("stopped", world.store, allows_stopped=False)
    assert [resume_job(id, world.store).id for id in ("stopped", "failed", "failed")] == [
        "stopped-2",
        *["failed-2"] * 2,
    ]
    assert len(world.submitted) == 3


def test_a_job_that_a_user_has_submitted_again_stays(world):
    world.add("a", name="ended")
    world.add("b", name="ended", created_at=LONG_AGO + 500, state="succeeded")
    world.add("c", name="pending")
    world.add_info("d", "PENDING", {"lmray.kind": "train", "lmray.name": "pending"})
    world.add("e", name="queued-behind")
    world.add("f", name="queued-behind")
    world.add("g", name="pending", kind="serve")
    assert world.resume_lost() == ["e-2", "f-2", "g-2"]
    with pytest.raises(ConfigError, match="as b"):
        resume_job("a", world.store)


def test_after_two_losses_only_the_latest_comes_back(world):
    first = world.add("job", resumed_as="job-2", resumed_at=LONG_AGO + 200)
    second = world.add("job-2", name="job", resumes=get_record_name(first), has_job_file=False)
    records, _ = read_stored_jobs(world.store, limit=None)
    assert [record.id for record in select_lost(records)] == ["job"], "the second had no time to store its files"
    world.write(replace(second, has_job_file=True))
    assert world.resume_lost() == ["job-3"]


def test_young_records_are_watched_until_they_are_written_or_lost(world):
    world.add("dead", updated_at=time.time())
    alive = world.add("on-another-cluster", updated_at=time.time())
    world.add("known-to-have-died", updated_at=time.time())
    world.add_info("known-to-have-died", "FAILED")
    world.on_sleep = lambda: world.write(replace(alive, updated_at=world.time()))
    assert world.resume_lost() == ["dead-2", "known-to-have-died-2"]
    assert LOST_AFTER_S - resume.POLL_S <= world.slept_s <= LOST_AFTER_S + resume.POLL_S


def test_a_silent_job_that_this_cluster_runs_stays(world):
    world.add("cut-off")
    world.add_info("cut-off", "RUNNING")
    assert world.resume_lost() == []


def test_two_resumes_at_once_submit_once(world, monkeypatch):
    world.add("a")
    world.add("b")
    restore = resume.restore_job_files

    def let_the_other_win(*given):
        monkeypatch.setattr(resume, "restore_job_files", restore)
        list(resume_lost_jobs(world.store))
        world.infos.clear()  # it has submitted them to another cluster, where they start
        for id in ("a", "b"):
            old = find_stored_job(world.store, id)
            world.add(f"{id}-2", name=id, resumes=get_record_name(old), updated_at=time.time())
        return restore(*given)

    monkeypatch.setattr(resume, "restore_job_files", let_the_other_win)
    assert world.resume_lost() == ["a-2", "b-2"] and world.outcomes == []


def test_a_resume_that_died_after_its_claim_is_taken_over(world):
    world.add("a")

    def die():
        raise KeyboardInterrupt

    world.on_submit = die
    with pytest.raises(KeyboardInterrupt):
        world.resume_lost()
    world.on_submit = lambda: None
    assert world.resume_lost() == ["a-2"] and world.slept_s >= LOST_AFTER_S - resume.POLL_S


def test_a_failure_holds_up_neither_the_others_nor_the_next_try(world):
    world.add("damaged", JobFiles("kind: train", {"rows.jsonl": b"rows"}))
    world.store.remove(f"{INPUTS_FOLDER}/")
    world.add("refused")
    world.add("fine")
    replies = [RemoteError("http://there", "is busy")]

    def refuse_once():
        if replies:
            raise replies.pop()

    world.on_submit = refuse_once
    assert world.resume_lost() == ["fine-2"]
    assert [outcome.record.id for outcome in world.outcomes if outcome.error] == ["damaged", "refused"]
    assert world.resume_lost() == ["refused-2"] and world.slept_s == 0


def test_jobs_that_ran_keep_their_turn_through_two_restarts(world):
    ran = (DriverAttempt(1.0),)
    world.add("waiting")
    world.add("running", attempts=ran)
    world.add("chat", kind="serve", had_turn=True)  # it was resumed, and lost again before it started
    world.add("failed", state="failed", attempts=ran)
    assert world.resume_lost() == ["chat-2", "running-2", "waiting-2"]
    resume_job("failed", world.store)
    assert [job.id for job in world.submitted if HAD_TURN_KEY in job.metadata] == ["chat-2", "running-2"]


def test_a_preempted_job_comes_back_behind_those_that_ran_and_still_counts_as_preempted(world):
    world.add("waiting")
    world.add("displaced", attempts=(DriverAttempt(1.0, preempted_by="chat"),), preempted_by="chat")
    world.add("running", attempts=(DriverAttempt(1.0),))
    assert world.resume_lost() == ["running-2", "displaced-2", "waiting-2"]
    assert [job.metadata.get(PREEMPTED_KEY) for job in world.submitted] == [None, "chat", None]
    assert [job.id for job in world.submitted if HAD_TURN_KEY in job.metadata] == ["running-2"]


def test_a_preempted_job_keeps_its_place_through_a_second_restart(world):
    world.add("waiting")
    world.add("displaced", preempted_by="chat")  # it was resumed, and lost again before it started
    assert world.resume_lost() == ["displaced-2", "waiting-2"]
    assert world.submitted[0].metadata[PREEMPTED_KEY] == "chat"


def test_a_given_runtime_env_fills_in_only_what_a_job_lacks(world, capsys):
    world.add("bare", JobFiles("kind: train", runtime_env={"pip": None}))
    world.add("own", JobFiles("kind: train", runtime_env={"pip": ["own"], "env_vars": {"TEAM": None, "TZ": "UTC"}}))
    with use_runtime_env({"uv": ["given"], "env_vars": {"TEAM": "search", "TZ": "CET", "OTHER": "1"}}):
        world.resume_lost()

    bare, own = (job.env for job in world.submitted)
    assert bare["uv"]["packages"] == ["given"] and "pip" not in bare and "OTHER" not in bare["env_vars"]
    assert own["pip"] == ["own"] and "uv" not in own
    assert [own["env_vars"].get(name) for name in ("TEAM", "TZ", "OTHER")] == ["search", "UTC", None]
    messages = capsys.readouterr().err
    assert "resumes without" not in messages and "uv, TZ, OTHER" in messages


def test_remote_modules_come_back_and_a_lost_image_is_named(world, capsys):
    world.add("a", JobFiles("kind: train", runtime_env={"py_modules": ["s3://b/c.zip"], "image_uri": None}))
    world.resume_lost()
    package, remote = world.submitted[0].env["py_modules"]
    assert (Path(package).name, remote) == ("lmray", "s3://b/c.zip")
    assert "image_uri" not in world.submitted[0].env and "image_uri" in capsys.readouterr().err


@pytest.mark.parametrize("key", ["py_modules", "uploaded py_modules"])
def test_a_job_is_not_resumed_without_its_modules(world, key):
    world.add("a", JobFiles("kind: train", runtime_env={key: None}))
    assert world.resume_lost() == []
    (outcome,) = world.outcomes
    assert "py_modules" in outcome.error.found and "submit it again" in outcome.error.hint


def test_uploaded_modules_are_uploaded_again(world):
    world.add("a", JobFiles("kind: train", {"lmray-py-modules/helpers/__init__.py": b""}))
    world.resume_lost()
    assert [Path(module).name for module in world.submitted[0].env["py_modules"]] == ["lmray", "helpers"]


def test_a_successor_that_left_no_job_file_counts_only_if_it_was_stopped_or_succeeded(world):
    for state in ("failed", "stopped", "succeeded"):
        first = world.add(state)
        world.add(f"{state}-2", name=state, state=state, has_job_file=False, resumes=get_record_name(first))
    assert world.resume_lost() == ["failed-2"]


def test_a_job_behind_a_failed_one_is_named_and_resumed_by_its_id(world, capsys):
    world.add("lost", name="a")
    world.add("refused", name="a", state="failed", origin="local", created_at=LONG_AGO + 500)
    assert world.resume_lost() == [] and "`lmray jobs resume lost`" in capsys.readouterr().err
    assert resume_job("lost", world.store).id == "lost-2"


def test_what_resumes_a_failed_successor_is_a_successor(world):
    first = world.add("a")
    second = world.add("a-2", name="a", state="failed", resumes=get_record_name(first))
    assert resume_job("a-2", world.store).id == "a-3"
    with pytest.raises(ConfigError, match="as a-3"):
        resume_job("a", world.store)

    world.infos.clear()
    world.add("a-3", name="a", state="succeeded", resumes=get_record_name(second))
    with pytest.raises(ConfigError, match="as a-3"):
        resume_job("a", world.store)


def test_a_job_whose_resumption_was_stopped_while_pending_stays_stopped(world):
    world.add("a")
    world.resume_lost()
    world.infos[0].status = JobStatus.STOPPED
    world.slept_s += 1000
    assert world.resume_lost() == [] and select_lost(read_stored_jobs(world.store, limit=None)[0]) == []
    assert resume_job("a", world.store, allows_stopped=True).id == "a-3"


def test_an_endpoint_that_was_stopped_comes_back_on_request(world):
    world.add("chat", kind="serve", state="succeeded")  # as after `lmray endpoints stop`
    assert world.resume_lost() == []
    with pytest.raises(ConfigError, match="--stopped"):
        resume_job("chat", world.store, allows_stopped=False)
    assert resume_job("chat", world.store).id == "chat-2"


def test_an_endpoint_starts_alongside_itself_once_and_its_record_stays(world):
    running = world.add("chat", JobFiles("name: chat\nfine_tuning: null"), kind="serve", updated_at=time.time())
    for _ in range(2):
        assert resume_job("chat", world.store, allows_stopped=False, alongside=True).id == "chat-2"
    assert len(world.submitted) == 1 and world.slept_s == 0
    assert find_stored_job(world.store, "chat") == running

    world.on_sleep = lambda: world.write(replace(running, updated_at=world.time()))
    world.infos.clear()
    with pytest.raises(ConfigError, match="--alongside"):
        resume_job("chat", world.store)


@pytest.mark.parametrize(
    ("kind", "job", "is_here", "reason"),
    [
        ("train", "name: a", False, "only an endpoint"),
        ("serve", "fine_tuning: {}", False, "fine-tuning API"),
        ("serve", "name: a", True, "on this cluster"),
    ],
)
def test_nothing_else_starts_alongside_itself(world, kind, job, is_here, reason):
    world.add("a", JobFiles(job), kind=kind, updated_at=time.time())
    if is_here:
        world.add_info("a", "RUNNING")
    with pytest.raises(ConfigError, match=reason):
        resume_job("a", world.store, alongside=True)
    assert world.submitted == []


@pytest.mark.parametrize("state", ["succeeded", "stopped", "failed"])
def test_an_endpoint_whose_copy_was_given_up_can_be_copied_again_and_is_resumed_when_lost(world, state):
    old = world.add("chat", kind="serve", updated_at=time.time())
    resume_job("chat", world.store, alongside=True)
    world.infos[0].status = JobStatus(state.upper())
    world.add("chat-2", name="chat", kind="serve", state=state, resumes=get_record_name(old))
    assert resume_job("chat", world.store, allows_stopped=False, alongside=True).id == "chat-3"

    world.infos.clear()
    world.write(replace(old, state="lost"))
    assert len(world.resume_lost()) == 1


def test_an_endpoint_that_another_cluster_has_taken_over_is_not_resumed(world):
    old = world.add("chat", kind="serve", state="lost")
    world.add("chat-2", name="chat", kind="serve", state="succeeded", resumes=get_record_name(old), updated_at=2e9)
    assert world.resume_lost() == []


def add_endpoint_and_copy(world, state, copy_state, *, copy_lead_s):
    """An endpoint, and a copy with another job file, whose last sign of life is `copy_lead_s` later."""
    updated_at = time.time() if state == "running" else LONG_AGO + 1000
    fields = {"name": "chat", "kind": "serve"}
    old = world.add("chat-0123456789", JobFiles("name: original"), state=state, updated_at=updated_at, **fields)
    fields |= {"state": copy_state, "resumes": get_record_name(old), "updated_at": updated_at + copy_lead_s}
    world.add("chat-0123456789-2", JobFiles("name: copy"), **fields)
    return old


@pytest.mark.parametrize("state", ["succeeded", "lost"])
@pytest.mark.parametrize("copy_state", ["succeeded", "failed", "lost"])
@pytest.mark.parametrize(("copy_lead_s", "expected"), [(-500, "original"), (500, "copy")])
def test_of_an_endpoint_and_its_copy_the_one_that_served_last_comes_back(
    world, monkeypatch, state, copy_state, copy_lead_s, expected
):
    monkeypatch.setattr("lmray.launcher.listing.PAGE_SIZE", 1)  # other jobs may lie between the two records
    add_endpoint_and_copy(world, state, copy_state, copy_lead_s=copy_lead_s)
    is_lost = (state if expected == "original" else copy_state) == "lost"
    assert len(select_lost(read_stored_jobs(world.store, limit=None)[0])) == int(is_lost)

    resume_job("chat", world.store)
    assert [job.files["job.yaml"] for job in world.submitted] == [f"name: {expected}"]


@pytest.mark.parametrize(
    ("state", "copy_state", "copy_lead_s", "expected"),
    [("lost", "succeeded", 10, "original"), ("succeeded", "lost", -10, "copy")],
)
def test_the_side_that_is_lost_within_a_heartbeat_of_the_others_stop_comes_back(
    world, state, copy_state, copy_lead_s, expected
):
    add_endpoint_and_copy(world, state, copy_state, copy_lead_s=copy_lead_s)
    assert len(world.resume_lost()) == 1
    assert [job.files["job.yaml"] for job in world.submitted] == [f"name: {expected}"]


@pytest.mark.parametrize(
    ("state", "copy_state", "copy_lead_s"),
    [("lost", "lost", -20), ("lost", "lost", 20), ("lost", "succeeded", 20), ("succeeded", "lost", -20)],
)
def test_stopping_the_lost_side_that_served_last_does_not_bring_the_other_back(world, state, copy_state, copy_lead_s):
    add_endpoint_and_copy(world, state, copy_state, copy_lead_s=copy_lead_s)
    last = find_stored_job(world.store, "chat")
    assert give_up(world.store, last)
    assert world.resume_lost() == []
    assert find_stored_job(world.store, "chat").id == last.id


def test_a_lost_endpoint_that_was_resumed_and_stopped_within_a_heartbeat_stays_stopped(world):
    old = world.add("chat", kind="serve", state="lost")
    times = {"created_at": old.updated_at + 5, "updated_at": old.updated_at + 20}
    world.add("chat-2", name="chat", kind="serve", state="succeeded", resumes=get_record_name(old), **times)
    assert world.resume_lost() == []


def test_a_name_means_the_latest_job_although_an_abandoned_copy_had_its_id(world):
    old = add_endpoint_and_copy(world, "succeeded", "succeeded", copy_lead_s=-500)
    fields = {"name": "chat", "kind": "serve", "state": "succeeded", "resumes": get_record_name(old)}
    world.add("chat-0123456789-3", JobFiles("name: second copy"), **fields)
    world.add("chat-0123456789-2", JobFiles("name: latest"), updated_at=old.updated_at + 500, **fields)
    resume_job("chat", world.store)
    assert [job.files["job.yaml"] for job in world.submitted] == ["name: latest"]


def test_a_lost_copy_is_replaced_and_never_comes_back(world):
    old = add_endpoint_and_copy(world, "running", "lost", copy_lead_s=-500)
    resume_job("chat", world.store, allows_stopped=False, alongside=True)
    assert [job.files["job.yaml"] for job in world.submitted] == ["name: original"]

    world.write(replace(old, state="succeeded"))
    assert world.resume_lost() == []
