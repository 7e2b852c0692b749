"""Fine-tuning jobs from upload to answer, with OpenAI's client, trained in this process."""

from __future__ import annotations

import asyncio
import csv
import io
import signal

import openai
import pytest

from lmray.launcher.state import Exited, Launched, Resumed, Started, Waiting
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.metrics.events import read_attempts, read_events
from lmray.teams.files import Files
from lmray.testing.waiting import wait_until
from tests.unit.teams.endpoints import chat_rows, make_job, serve_here, to_jsonl
from tests.unit.teams.queues import InlineAttempt, InlineQueue, SubprocessQueue

TEMPLATE = {"adapter": {"r": 4}, "train": {"learning_rate": 0.02, "per_device_train_batch_size": 8}}
BY_METHOD = {"reinforcement": {"method": {"max_completion_length": 4}}}
ASK = {"messages": [{"role": "user", "content": "say red 0"}], "max_tokens": 6, "temperature": 0, "logprobs": True}


@pytest.fixture(scope="module")
def endpoint(tiny_model, tmp_path_factory):
    job = make_job(tiny_model, tmp_path_factory.mktemp("jobs"), job=TEMPLATE, by_method=BY_METHOD)
    with serve_here(job, InlineQueue()) as one:
        yield one


def start(endpoint, rows=None, **fields) -> str:
    file = endpoint.upload(None if rows is None else to_jsonl(rows))
    return endpoint.client().fine_tuning.jobs.create(model="tiny", training_file=file, **fields).id


def run(endpoint, id: str):
    endpoint.poll(), endpoint.app.state.teams.queue.run_pending(), endpoint.poll()
    return endpoint.client().fine_tuning.jobs.retrieve(id)


def curve(endpoint, id: str, name: str = "train_loss") -> list[float]:
    events = [*endpoint.client().fine_tuning.jobs.list_events(id, limit=100)][::-1]
    return [event.data[name] for event in events if name in event.data]


def get_run(endpoint, id: str):
    return endpoint.app.state.teams.store.root / "runs" / id


@pytest.fixture(scope="module")
def finished(endpoint):
    return run(endpoint, start(endpoint, suffix="colors", hyperparameters={"n_epochs": 3, "batch_size": 4}))


def test_model_answers_at_once_and_only_for_its_team(endpoint, finished):
    assert finished.status == "succeeded", finished.error
    openai.types.fine_tuning.FineTuningJob.model_validate(finished.to_dict())
    assert finished.fine_tuned_model.startswith("ft:tiny:support:colors:")
    create = endpoint.client("reader").chat.completions.create
    tuned, base = (create(model=name, **ASK).choices[0].logprobs for name in (finished.fine_tuned_model, "tiny"))
    assert tuned != base
    other = endpoint.client("eve")
    for call in (other.models.retrieve, lambda name: other.chat.completions.create(model=name, **ASK)):
        with pytest.raises(openai.NotFoundError):
            call(finished.fine_tuned_model)
    listed = {key: [model.id for model in endpoint.client(key).models.list()] for key in ("ana", "eve")}
    assert finished.fine_tuned_model in listed["ana"] and listed["eve"] == ["tiny"]


def test_events_results_and_checkpoint_are_those_of_the_run(endpoint, finished):
    client, logged = endpoint.client(), read_events(get_run(endpoint, finished.id) / "events.jsonl")
    events = [*client.fine_tuning.jobs.list_events(finished.id, limit=4)]
    assert events == client.fine_tuning.jobs.list_events(finished.id, limit=100).data
    assert len({event.id for event in events}) == len(events)
    assert "completed" in events[0].message and "Created" in events[-1].message
    assert any(event.message.startswith("lengths: ") for event in events), "a finding of the check"
    assert str(get_run(endpoint, "").parents[1]) not in str(events)
    losses = curve(endpoint, finished.id)
    assert losses == [step["train.loss"] for step in logged] and len(losses) == finished.lmray["total_steps"] == 10
    assert losses[-1] < losses[0] and finished.trained_tokens == sum(step["train.tokens"] for step in logged)
    rows = [*csv.DictReader(io.StringIO(client.files.content(finished.result_files[0]).text))]
    assert [float(row["train_loss"]) for row in rows] == losses
    (checkpoint,) = client.fine_tuning.jobs.checkpoints.list(finished.id)
    assert (checkpoint.fine_tuned_model_checkpoint, checkpoint.step_number) == (finished.fine_tuned_model, 10)
    assert checkpoint.metrics.full_valid_loss == logged[-1]["eval.loss"]
    assert client.fine_tuning.jobs.checkpoints.list(finished.id, after=checkpoint.id).data == []


def test_paused_job_resumes_with_the_same_curve(endpoint, finished, monkeypatch):
    jobs, seen = endpoint.client().fine_tuning.jobs, []
    id = start(endpoint, hyperparameters={"n_epochs": 3, "batch_size": 4})

    def pause_once():
        if not seen and len(curve(endpoint, id)) >= 3:
            seen.append(jobs.retrieve(id))
            jobs.pause(id), endpoint.poll()

    monkeypatch.setattr(endpoint.app.state.teams.queue, "before_step", pause_once)
    paused = run(endpoint, id)
    assert (seen[0].status, seen[0].lmray["step"]) == ("running", 3) and seen[0].estimated_finish
    assert (paused.status, paused.lmray["paused"], paused.estimated_finish) == ("queued", True, None)
    assert run(endpoint, id) == paused and not jobs.resume(id).lmray["paused"]
    assert run(endpoint, id).status == "succeeded"
    assert curve(endpoint, id) == curve(endpoint, finished.id)
    assert [attempt.after_step for attempt in read_attempts(get_run(endpoint, id))] == [0, paused.lmray["step"]]


def test_events_say_what_the_job_record_says(endpoint, monkeypatch):
    waits = [Waiting("waits for 2 GPUs; 1 ahead in the queue")] * 2
    events = (*waits, Launched(0), Started("x", "", 3), Exited(0, "ended by SIGKILL"), Launched(1), Resumed(50))
    monkeypatch.setattr(InlineAttempt, "events", events)
    job = run(endpoint, start(endpoint, hyperparameters={"n_epochs": 1}))
    messages = [event.message for event in endpoint.client().fine_tuning.jobs.list_events(job.id, limit=100)][::-1]
    assert job.status == "succeeded" and messages.count("The job waits for 2 GPUs; 1 ahead in the queue") == 1
    assert "The job was restarted from step 50 after attempt 1 ended by SIGKILL" in messages


def test_cancelled_job_stops_and_leaves_no_model(endpoint, monkeypatch):
    jobs, id = endpoint.client().fine_tuning.jobs, start(endpoint, suffix="never")
    monkeypatch.setattr(endpoint.app.state.teams.queue, "before_step", lambda: (jobs.cancel(id), endpoint.poll()))
    job = run(endpoint, id)
    assert (job.status, job.fine_tuned_model) == ("cancelled", None) and len(curve(endpoint, id)) <= 1
    assert Artifacts(endpoint.app.state.teams.store).versions(job.lmray["artifact"]) == []


@pytest.mark.slow
def test_attempt_killed_after_training_does_not_train_again(endpoint, monkeypatch):
    id = start(endpoint, suffix="once", hyperparameters={"n_epochs": 1})
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr(Files, "add", lambda *arguments, **options: 1 / 0)
        run(endpoint, id)
    job = run(endpoint, id)
    assert job.status == "succeeded" and len(read_attempts(get_run(endpoint, id))) == 1
    assert len(Artifacts(endpoint.app.state.teams.store).versions(job.lmray["artifact"])) == 1


@pytest.mark.slow
def test_dpo_trains_on_openais_rows(endpoint):
    worse = [{"role": "assistant", "content": "no idea, and at some length " * 3}]
    rows = [
        {
            "input": {"messages": row["messages"][:1]},
            "preferred_output": row["messages"][1:],
            "non_preferred_output": worse,
        }
        for row in chat_rows()
    ]
    job = run(endpoint, start(endpoint, rows, method={"type": "dpo", "dpo": {"hyperparameters": {"n_epochs": 2}}}))
    assert job.status == "succeeded", job.error
    assert job.method.dpo.hyperparameters.beta == 0.1
    losses = curve(endpoint, job.id)
    assert losses[0] == pytest.approx(0.6931, abs=1e-3) and losses[-1] < 0.5
    assert curve(endpoint, job.id, "valid_preference_accuracy")[-1] == 1.0


@pytest.mark.slow
def test_reinforcement_raises_the_graders_score(endpoint):
    rows = [{"messages": row["messages"][:1], "wanted": {"text": "aeio"}} for row in chat_rows(10)]
    grader = {"type": "text_similarity", "name": "os:system", "evaluation_metric": "fuzzy_match"}
    grader |= {"input": "{{ sample.output_text }}", "reference": "{{ item.wanted.text }}"}
    chosen = {"n_epochs": 8, "batch_size": 4, "compute_multiplier": 2, "eval_interval": 8}
    method = {"type": "reinforcement", "reinforcement": {"grader": grader, "hyperparameters": chosen}}
    job = run(endpoint, start(endpoint, rows, method=method))
    assert job.status == "succeeded", job.error
    rewards = curve(endpoint, job.id, "train_mean_reward")
    assert len(rewards) == 14 and sum(rewards[-4:]) > 1.5 * sum(rewards[:4]), rewards
    assert len(curve(endpoint, job.id, "valid_mean_reward")) == 2


def test_bad_file_fails_the_job_with_its_rows(endpoint):
    rows = chat_rows()
    rows[2], rows[5] = {"messages": []}, {"messages": rows[5]["messages"][:1]}
    job = run(endpoint, start(endpoint, rows))
    assert (job.status, job.error.code, job.error.param) == ("failed", "invalid_training_file", "training_file")
    assert all(text in job.error.message for text in (" train.jsonl:3", " train.jsonl:6", '"bad_rows": "skip"'))
    last = endpoint.client().fine_tuning.jobs.list_events(job.id, limit=1).data[0]
    assert (last.level, last.message) == ("error", job.error.message)


@pytest.mark.slow
def test_diverged_job_fails_with_the_reason(tiny_model, tmp_path):
    job = make_job(tiny_model, tmp_path, job={"train": {"learning_rate": 1e30, "warmup_ratio": 0}})
    with serve_here(job, InlineQueue()) as endpoint:
        failed = run(endpoint, start(endpoint))
    assert (failed.status, failed.error.code) == ("failed", "training_failed")
    assert "step" in failed.error.message and str(tmp_path) not in failed.error.message


@pytest.mark.slow
def test_adapter_that_could_not_be_served_fails_the_job(tiny_model, tmp_path):
    job = make_job(tiny_model, tmp_path, job={"train": {"max_steps": 1}}).changed(
        {"adapter_cache.max_adapter_bytes": 9}
    )
    with serve_here(job, InlineQueue()) as endpoint:
        failed = run(endpoint, start(endpoint))
    assert failed.status == "failed" and "adapter_cache" in failed.error.message


@pytest.mark.slow
def test_store_may_be_a_bucket(tiny_model, tmp_path, bucket):
    job = make_job(tiny_model, tmp_path, storage=bucket, job={"train": {"max_steps": 2}})
    with serve_here(job, InlineQueue()) as endpoint:
        done, client = run(endpoint, start(endpoint)), endpoint.client()
        assert done.status == "succeeded" and len(curve(endpoint, done.id)) == 2, done.error
        assert client.files.content(done.training_file).content == to_jsonl(chat_rows())
        client.chat.completions.create(model=done.fine_tuned_model, **ASK)
        client.files.delete(done.training_file)
    assert not [*tmp_path.rglob(f"{done.training_file}*")], "nor is a local copy left"


@pytest.mark.slow
def test_processes_survive_a_kill_and_stop_on_a_pause(tiny_model, tmp_path):
    queue, job = SubprocessQueue(), make_job(tiny_model, tmp_path, job={"train": {"max_steps": 10**5, "save_steps": 5}})
    try:
        with serve_here(job, queue, follows=True) as endpoint:
            jobs, id = endpoint.client().fine_tuning.jobs, start(endpoint)
            wait_until(lambda: (jobs.retrieve(id).lmray["step"] or 0) > 6, "a checkpoint")
            queue.send_signal(id, signal.SIGKILL)
            wait_until(lambda: len(read_attempts(get_run(endpoint, id))) == 2, "the second attempt")
            assert jobs.pause(id).status == "queued"
            assert queue.processes[f"{id}-2"].wait(120) == 130
            body = {"model": "tiny", "training_file": jobs.retrieve(id).training_file}
            checked = asyncio.run(endpoint.app.state.fine_tuning.check("support", body))
            assert checked.held_out == endpoint.app.state.fine_tuning.read_validation("support", id).held_out != []
    finally:
        queue.close()
    assert read_attempts(get_run(endpoint, id))[1].after_step >= 5 and len(queue.processes) == 2
