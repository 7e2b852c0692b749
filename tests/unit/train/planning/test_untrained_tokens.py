"""Generated jobs avoid or train the tokens that a base model never learned, and other jobs are told how to."""

from __future__ import annotations

import json
import shlex

import pytest

from lmray.config import dump, dump_written
from lmray.job import TrainJob, load
from lmray.teams.batch_record import PROGRAM, BatchRecord
from lmray.teams.programs.batch import run_batch
from lmray.testing.jobs import tiny_job, write_jsonl
from lmray.testing.tiny import CHATML
from lmray.train.choices import choose_values
from lmray.train.planning.plan import make_plan
from tests.support.base_model import untrained_model_folder
from tests.unit.teams.batches.conftest import InlineBatchAttempt
from tests.unit.teams.endpoints import chat_rows, make_job, serve_here, to_jsonl
from tests.unit.teams.programs.test_validate import check, get_job
from tests.unit.teams.queues import FakeQueue, InlineQueue

pytestmark = pytest.mark.integration

END = "<|im_end|>"
WITH_EOS = {"chat_template": "chatml_eos"}
CALL = {"role": "assistant", "tool_calls": [{"type": "function", "function": {"name": "look", "arguments": "{}"}}]}
CALLS = [{"messages": [row["messages"][0], CALL]} for row in chat_rows()]
DRAFTS = {
    "no template": ({}, chat_rows(), WITH_EOS),
    "learned tokens": ({"noise": 0.3}, chat_rows(), {"chat_template": "chatml"}),
    "base model with a template": ({"template": CHATML, "noise": 0.02, "is_tied": False}, chat_rows(), WITH_EOS),
    "gently tuned chat model": ({"template": CHATML, "noise": 0.02, "eos": END}, chat_rows(), {}),
    "untrained EOS": ({"template": CHATML, "eos": END}, chat_rows(), {"add_tokens": [END]}),
    "tool calls": ({}, CALLS, WITH_EOS | {"add_tokens": ["<tool_call>"]}),
}


def choose_model(model, data):
    return dump_written(choose_values(TrainJob(name="own", model=str(model), data=str(data))).model)


def list_warnings(job):
    return [warning for warning in make_plan(job).warnings if END in warning]


@pytest.mark.parametrize("case", DRAFTS)
def test_the_plan_takes_the_remedy(tmp_path, case):
    options, rows, expected = DRAFTS[case]
    model = str(untrained_model_folder(tmp_path / "model", **options))
    assert choose_model(model, write_jsonl(tmp_path / "rows.jsonl", rows)) == {"source": model, **expected}


def test_the_plan_adds_no_token_to_a_vocabulary(base_model, tmp_path):
    assert choose_model(base_model, write_jsonl(tmp_path / "rows.jsonl", chat_rows())) == {
        "source": str(base_model),
        **WITH_EOS,
    }


@pytest.mark.parametrize("eos", ["<|endoftext|>", END])
def test_pasted_hint_ends_the_warning(tiny_data, tmp_path, eos):
    model = untrained_model_folder(tmp_path / "model", eos=eos)
    chat = {"model__chat_template": "chatml"}
    job = tiny_job(model, tiny_data, tmp_path, **chat)
    (warning,) = list_warnings(job)
    path = tmp_path / "job.yaml"
    path.write_text(json.dumps(dump(job)))
    assert not list_warnings(load(path, *shlex.split(warning.split("`")[-2])))
    assert not list_warnings(tiny_job(model, tiny_data, tmp_path, adapter={"name": "full"}, **chat))


@pytest.mark.slow
def test_teams_model_stops_on_an_endpoint_with_chatml(tmp_path):
    model = untrained_model_folder(tmp_path / "model")
    (model / "generation_config.json").unlink()
    job = make_job(model, tmp_path, job={"train": {"learning_rate": 0.02, "per_device_train_batch_size": 8}})
    question = [{"role": "user", "content": "say red 0"}]
    rows = [{"messages": [row["messages"][0], {"role": "assistant", "content": "ok"}]} for row in chat_rows()]
    queue = InlineQueue()
    queue.programs[PROGRAM] = (BatchRecord, InlineBatchAttempt, run_batch)
    with serve_here(job.changed({"models.0.model.chat_template": "chatml"}), queue) as endpoint:
        client = endpoint.client()

        def run_queue():
            endpoint.poll()
            queue.run_pending()
            endpoint.poll()

        name = "tiny"
        for epochs in (15, 1):  # the second job continues the first one's model
            settings = {"n_epochs": epochs, "learning_rate_multiplier": epochs / 15}
            file = endpoint.upload(to_jsonl(rows))
            created = client.fine_tuning.jobs.create(model=name, training_file=file, hyperparameters=settings)
            run_queue()
            finished = client.fine_tuning.jobs.retrieve(created.id)
            assert finished.status == "succeeded", finished.error
            name = finished.fine_tuned_model

        body = {"model": name, "messages": question, "max_tokens": 8, "temperature": 0}
        (choice,) = client.chat.completions.create(**body).choices
        assert (choice.message.content, choice.finish_reason) == ("ok", "stop")

        history = [*rows[0]["messages"], *question]
        for served, num_eos in ((name, 1), ("tiny", 0)):
            prompt = endpoint.call("POST", "/tokenize", json={"model": served, "messages": history}).json()
            assert prompt["tokens"].count(0) == num_eos

        line = {"custom_id": "one", "method": "POST", "url": "/v1/chat/completions", "body": body}
        file = endpoint.upload(to_jsonl([line]), purpose="batch")
        batch = client.batches.create(input_file_id=file, endpoint=line["url"], completion_window="24h")
        run_queue()
        output = client.files.content(client.batches.retrieve(batch.id).output_file_id).json()
        assert output["response"]["body"]["choices"][0]["message"]["content"] == "ok"


@pytest.mark.slow
@pytest.mark.parametrize("stops_at_eos", [True, False])
def test_teams_job_ends_turns_with_eos_only_if_the_endpoint_stops_there(tmp_path, stops_at_eos):
    model = untrained_model_folder(tmp_path / "model")
    if not stops_at_eos:
        (model / "generation_config.json").unlink()
    job = make_job(model, tmp_path).changed({"models.0.model.chat_template": CHATML})
    with serve_here(job, FakeQueue()) as endpoint:
        validation = check(endpoint, to_jsonl(chat_rows()))
    assert get_job(validation).model.chat_template == ("chatml_eos" if stops_at_eos else CHATML)
    assert any(END in warning for warning in validation.warnings) != stops_at_eos
