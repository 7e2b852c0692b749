"""A job whose data has two readings stops, and each remedy in its hint gives a job that plans."""

from __future__ import annotations

import re
import shlex

import pytest

import lmray
from lmray.config import Document, with_overrides
from lmray.config.reader import parse_value
from lmray.data.examples import read_examples
from lmray.errors import DataError
from lmray.evaluate.row_choice import choose_scored_rows
from lmray.job import decode_job, find_job_class
from lmray.job.choices import choose_rows
from lmray.new.train import scaffold_train_job
from lmray.store.storage.files import write_json
from lmray.testing.jobs import write_jsonl
from tests.pooling_models import save_model

TEAMS = ("billing", "network", "hardware")
NUMBERS = range(60)


def make_ticket(number):
    return f"My order number {number} has not come yet."


def make_answer(number):
    return {"question": make_ticket(number), "answer": f"We will send order {number} again today."}


TABLES = {
    "ratings": [make_answer(n) | {"rating": n % 5 + 1} for n in NUMBERS],
    "verdicts": [{"prompt": make_ticket(n), "completion": f"It left on day {n}.", "label": n % 2} for n in NUMBERS],
    "answers": [{"text": make_ticket(n), "category": TEAMS[n % 3], "team": ("red", "blue")[n % 2]} for n in NUMBERS],
    "direction": [{"english": make_ticket(n), "french": f"Ma commande {n} est en retard."} for n in NUMBERS],
    "placeholder": [{"text": make_ticket(n), "team": TEAMS[n % 3] if n % 10 else "N/A"} for n in NUMBERS],
    "alike": [{"text": make_ticket(n), "team": (*TEAMS, "billings")[n % 4]} for n in NUMBERS],
    "split": [make_answer(n) | {"split": "AB"[n % 2]} for n in NUMBERS],
    "groups": [make_answer(n) | {"doc_id": f"d{n % 4}"} for n in NUMBERS],
}


@pytest.fixture
def choose(tiny_model, tmp_path):
    def choose(table, *overrides, model=tiny_model, in_sweep=False):
        source = str(write_jsonl(tmp_path / "rows.jsonl", TABLES[table]))
        tree = {"kind": "train", "name": "own", "model": str(model), "data": source}
        if in_sweep:
            tree = {"kind": "sweep", "name": "own", "job": tree, "space": {"adapter.r": [4, 8]}}
        job = choose_rows(decode_job(with_overrides(Document("job", tree), overrides, find_job_class(tree))))
        return job.job if in_sweep else job

    return choose


def paste_remedies(choose, table, **options):
    with pytest.raises(DataError) as stop:
        choose(table, **options)
    remedies = re.findall(r"`('?(?:job\.)?data\.[\w.]+=[^`]*)`", stop.value.hint)
    return [choose(table, *shlex.split(remedy), **options) for remedy in remedies[:2]]


def count_rows(job):
    examples = read_examples(job.data)
    return len(examples.train) + len(examples.eval)


@pytest.mark.parametrize("in_sweep", [False, True])
@pytest.mark.parametrize(("table", "num_kept"), [("ratings", 24), ("verdicts", 30), ("placeholder", 54), ("split", 30)])
def test_one_remedy_keeps_some_rows_and_the_other_all(choose, table, num_kept, in_sweep):
    assert list(map(count_rows, paste_remedies(choose, table, in_sweep=in_sweep))) == [num_kept, 60]


@pytest.mark.parametrize("is_embedder", [False, True])
def test_either_of_two_labels_is_decided(choose, tiny_model, tmp_path, is_embedder):
    model = save_model(tmp_path / "embedder", "encoder") if is_embedder else tiny_model
    jobs = paste_remedies(choose, "answers", model=model)
    assert [set(job.data.question.choices) for job in jobs] == [set(TEAMS), {"red", "blue"}]
    assert [job.fits_head for job in jobs] == [is_embedder] * 2


@pytest.mark.parametrize("rename", ["", ", rename: {Billing: billing}"])
def test_a_placeholder_stops_the_next_version_too(choose, rename):
    with pytest.raises(DataError, match="N/A"):
        choose("placeholder", f"data.train.0.mapping={{name: decision, input: text, label: team{rename}}}")


def test_labels_that_look_alike_are_merged_or_kept(choose):
    jobs = paste_remedies(choose, "alike")
    assert [(len(job.data.question.choices), count_rows(job)) for job in jobs] == [(3, 60), (4, 60)]


@pytest.mark.parametrize("table", ["split", "groups"])
def test_the_generator_writes_no_file_whose_plan_would_stop(tiny_model, tmp_path, table):
    source = str(write_jsonl(tmp_path / "rows.jsonl", TABLES[table]))
    with pytest.raises(DataError) as stop:
        scaffold_train_job([source], model=str(tiny_model), name="own")

    for remedy in re.findall(r"`('?data\.[\w.]+=[^`]*)`", stop.value.hint):
        scaffold = scaffold_train_job([source], model=str(tiny_model), name="own", overrides=shlex.split(remedy))
        job = choose_rows(decode_job(Document("job", parse_value(scaffold.text, "job"))))
        assert not [line for line in (*scaffold.findings, *job.choices.lines) if line.startswith("warning")]


def test_a_test_file_settles_a_column_of_folds_and_a_hint_names_the_right_pattern(choose, tmp_path):
    for folder, table in (("a", "split"), ("b", "ratings")):
        (tmp_path / folder).mkdir()
        write_jsonl(tmp_path / folder / "train.jsonl", TABLES[table][:40])
        write_jsonl(tmp_path / folder / "test.jsonl", TABLES[table][40:])

    examples = read_examples(choose("split", f"data={tmp_path}/a/*.jsonl").data)
    assert (len(examples.train), len(examples.eval)) == (40, 20)
    examples = read_examples(choose("split", f"data={tmp_path}/a/*.jsonl", "data.train.0.filter={split: A}").data)
    assert (len(examples.train), len(examples.eval)) == (20, 10)
    with pytest.raises(DataError, match=r"data\.train\.1\.filter"):
        choose("split", f"data=[{tmp_path}/a/*.jsonl, {tmp_path}/b/*.jsonl]")


def test_either_of_two_texts_is_written(choose):
    jobs = paste_remedies(choose, "direction")
    assert [job.data.train[0].mapping.completion for job in jobs] == ["french", "english"]


def test_few_groups_stay_together_or_part_and_the_plan_still_chooses_the_fraction(choose):
    jobs = paste_remedies(choose, "groups")
    assert [(job.data.eval.by, job.data.eval.split) for job in jobs] == [("doc_id", 0.2), (None, 0.2)]


@pytest.mark.parametrize(
    ("table", "override"),
    [
        ("ratings", "'data.train.0.mapping={prompt: question, completion: answer}'"),
        ("ratings", "data.eval=0.1 data.max_length=128 data.packing=false"),
        ("split", "data.eval=0.1"),
        ("groups", "data.eval=0.1"),
    ],
)
def test_a_job_that_has_chosen_a_reading_is_only_warned(choose, table, override):
    job = choose(table, *shlex.split(override))
    assert count_rows(job) == 60 and any(line.startswith("warning") for line in job.choices.lines)


@pytest.mark.integration
def test_a_steps_hint_works_on_its_pipeline(tiny_model, tmp_path):
    source = str(write_jsonl(tmp_path / "rows.jsonl", TABLES["ratings"]))
    step = {"job": {"kind": "train", "model": str(tiny_model), "data": source}}
    write_json(tmp_path / "weekly.yaml", {"kind": "pipeline", "name": "weekly", "steps": {"tune": step}})
    with pytest.raises(DataError, match="step `tune`") as stop:
        lmray.check(tmp_path / "weekly.yaml")

    remedies = re.findall(r"`('steps[^`]+)`", stop.value.hint)
    plans = [str(lmray.check(lmray.load(tmp_path / "weekly.yaml", *shlex.split(one)))) for one in remedies]
    assert ["fraction of 24 rows" in plan for plan in plans] == [True, False]
    assert remedies[0] in plans[1], "the warning has the same filter"


@pytest.mark.parametrize("kind", ["synthesize", "evaluate"])
def test_a_job_that_trains_nothing_and_names_its_split_is_only_warned_of_ratings(tiny_model, tmp_path, kind):
    data = {"train": str(write_jsonl(tmp_path / "rows.jsonl", TABLES["ratings"])), "eval": 0.2}
    own = {"recipe": "paraphrase"} if kind == "synthesize" else {"targets": [{"label": "base"}]}
    job = decode_job(Document("job", {"kind": kind, "name": "own", "model": str(tiny_model), "data": data, **own}))
    job = choose_rows(job) if kind == "synthesize" else choose_scored_rows(job)
    assert any("may rate" in line for line in job.choices.lines)
