"""The columns, the thinking and the recipe's values that a batch job leaves to its plan."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest
import yaml

from lmray.config import Document, dump
from lmray.data.guessing.guess import UnsureGuessError
from lmray.generate.plan import plan_generation, prepare_generation
from lmray.job import decode_job, load
from lmray.job.stored import read_stored_job
from lmray.launcher.early_check import check_inputs
from lmray.models.loading.source import find_model
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import write_jsonl
from lmray.testing.tiny import tiny_adapter_folder, tiny_model_folder
from lmray.train.choices import resume_job

TICKETS = [{"id": n, "Anliegen": f"The monitor of room {n} is dark."} for n in range(3)]
MAILS = [{"subject": f"Room {n} is cold", "body": f"Please mend the heating of room {n} by noon."} for n in range(6)]
THINKING = "{% if enable_thinking is defined and not enable_thinking %}<think></think>{% endif %}"


@pytest.fixture
def short_job(tiny_model, tmp_path):
    def make(rows: list[dict], **fields):
        tree = {"kind": "generate", "name": "batch", "storage": str(tmp_path / "store"), "model": str(tiny_model)}
        tree |= {"data": str(write_jsonl(tmp_path / "rows.jsonl", rows)), "sampling": {"max_tokens": 2}}
        if fields.get("kind") == "synthesize":
            tree["recipe"] = {"name": "label", "unlabeled": tree.pop("data")}
        return decode_job(Document("job", tree | fields))

    return make


@pytest.fixture(scope="module")
def thinker(tmp_path_factory) -> str:
    template = tiny_model_folder(tmp_path_factory.mktemp("thinker") / "model") / "chat_template.jinja"
    template.write_text(template.read_text() + THINKING)
    return str(template.parent)


def get_prompt(job) -> str:
    prompt = prepare_generation(job).prompts[0].prompt
    return prompt.text or f"user: {prompt.messages[-1]['content']}"


def forget_written(job, *keys: str) -> None:
    """Makes the run of `job` one for which lmray has chosen `keys`."""
    path = run_folder(job) / "job.yaml"
    record = yaml.safe_load(path.read_text())
    record["written"] = [key for key in record["written"] if not key.startswith(keys)]
    path.write_text(yaml.safe_dump(record))


@pytest.mark.parametrize("kind", ["generate", "synthesize"])
def test_prompt_column_is_guessed(short_job, kind):
    job = short_job(TICKETS, kind=kind)
    check_inputs(job)
    assert get_prompt(job) == "user: The monitor of room 0 is dark."
    assert any(re.match(r"chosen .*mapping: .*Anliegen.*guessed", line) for line in plan_generation(job).lines())


def test_run_stores_the_guess_as_chosen(short_job, run):
    job = short_job(TICKETS)
    assert run(job).metrics["generate.rows"] == 3
    stored = read_stored_job(run_folder(job))
    assert stored.values["data"]["sources"][0]["mapping"]["prompt"] == "Anliegen"
    assert not stored.is_written(("data", "sources", 0, "mapping"))
    assert plan_generation(resume_job(job)).run_key == plan_generation(job).run_key


def test_text_column_is_continued_unless_it_has_answers_or_a_teacher(short_job):
    assert get_prompt(short_job([{"text": "one two"}])) == "one two"
    assert get_prompt(short_job([{"text": "one two", "label": "a"}])) == "user: one two"
    assert get_prompt(short_job([{"text": "one two"}], kind="synthesize")) == "user: one two"


def test_column_that_is_named_as_the_answer_is_no_part_of_the_prompt(short_job):
    rows = [{"Frage": row["subject"], "Antwort": row["body"]} for row in MAILS]
    assert get_prompt(short_job(rows)) == "user: Room 0 is cold"


def test_several_text_columns_stop_the_plan_and_both_remedies_work(short_job, tmp_path):
    job = short_job(MAILS)
    with pytest.raises(UnsureGuessError) as caught:
        plan_generation(job)

    path = tmp_path / "job.yaml"
    path.write_text(yaml.safe_dump(dump(job)))
    one, both = (get_prompt(load(path, *shlex.split(text))) for text in re.findall("`(.+?)`", caught.value.hint))
    assert sum(text in one for text in MAILS[0].values()) == 1
    assert all(text in both for text in MAILS[0].values())


def test_version_is_asked_with_the_columns_of_its_training(short_job, tiny_model, tmp_path):
    adapter = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=0)
    base = {"source": str(tiny_model), "digest": find_model(str(tiny_model)).digest}
    origin = {"mappings": [{"name": "columns", "prompt": "subject", "completion": "team"}]}
    Artifacts(open_store(str(tmp_path / "store"))).register("router", adapter, base=base, origin=origin)
    assert get_prompt(short_job(MAILS, adapter="router")) == "user: Room 0 is cold"


@pytest.mark.parametrize("kind", ["generate", "synthesize"])
def test_thinking_is_off_unless_the_job_says_otherwise(short_job, thinker, kind):
    def render(model: object) -> str:
        tokenizer = prepare_generation(short_job(TICKETS, kind=kind, model=model)).tokenizer
        return str(tokenizer.apply_chat_template([{"role": "user", "content": "a"}], tokenize=False))

    assert "<think></think>" in render(thinker)
    assert "<think>" not in render({"source": thinker, "chat_template_kwargs": {}})


def test_adapter_keeps_the_thinking_of_its_training(short_job, thinker, tmp_path):
    adapter = tiny_adapter_folder(Path(thinker), tmp_path / "adapter", seed=0)
    plan = plan_generation(short_job(TICKETS, model=thinker, adapter=str(adapter)))
    assert plan.fields["model.chat_template_kwargs"] == {}


def test_run_that_began_with_thinking_goes_on_with_it(short_job, thinker, run):
    job = short_job(TICKETS, model=thinker)
    run(job.changed({"model.chat_template_kwargs": {}}))
    forget_written(job, "model.chat_template_kwargs")
    assert plan_generation(resume_job(job)).fields["model.chat_template_kwargs"] == {}


def test_labels_are_greedy_unless_several_are_sampled(short_job):
    assert plan_generation(short_job(TICKETS, kind="synthesize")).fields["sampling.temperature"] == 0
    assert plan_generation(short_job(TICKETS, kind="synthesize", sampling={"n": 3})).fields["sampling.temperature"] > 0
