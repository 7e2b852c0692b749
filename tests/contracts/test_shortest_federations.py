"""A federation's `job` gets the values of a training job, by the rows of all sites."""

from __future__ import annotations

import re
import shlex

import pytest

from lmray.config import Document, dump, dump_written, with_overrides
from lmray.data.examples import read_examples
from lmray.errors import DataError
from lmray.federate.jobs import check_federation, make_site_job
from lmray.job import FederateJob, decode_job
from lmray.job.stored import write_stored_job
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import write_jsonl
from lmray.train.choices import choose_values, complete_job

ROWS = [{"question": f"What is {n} + 1?", "answer": str(n + 1)} for n in range(300)]
MARKED = [row | {"split": "test" if index < 10 else "train"} for index, row in enumerate(ROWS[:50])]


@pytest.fixture
def make_job(tiny_model, tmp_path):
    def make(*tables, job=None, **fields):
        sites = [{"name": "north"}, {"name": "south"}]
        for site, rows in zip(sites, tables, strict=False):
            site["data"] = str(write_jsonl(tmp_path / f"{site['name']}.jsonl", rows))
        tree = {"kind": "federate", "name": "both", "job": {"model": str(tiny_model), **(job or {})}, "sites": sites}
        return decode_job(Document("job", tree | fields))

    return make


def test_each_site_gets_its_columns_and_marks_and_all_get_one_length_split_and_rate(make_job):
    other = [{"input_text": row["question"], "reply": row["answer"]} for row in ROWS[50:]]
    job = choose_values(make_job(MARKED, [*other, {"input_text": "x" * 150, "reply": "1"}]))

    splits = [read_examples(make_site_job(job, site).data) for site in job.sites]
    assert [len(one.train) + len(one.eval) for one in splits] == [40, 251]
    assert (job.job.data.eval.split, job.job.data.max_length, job.job.train.learning_rate) == (0.2, 192, 1e-3)
    assert [task.name for task in job.job.evaluate.tasks] == ["loss", "exact_match"]
    assert job.job.output.artifact == "both" and job.job.train.max_steps is None


def test_partitioned_rows_are_validated_by_their_marks(make_job, tmp_path):
    job = choose_values(make_job(job={"data": str(write_jsonl(tmp_path / "all.jsonl", MARKED))}))
    examples = read_examples(job.job.data)
    assert (len(examples.train), len(examples.eval), job.job.data.max_length) == (40, 10, 64)


def test_sites_of_other_organizations_keep_their_long_rows(make_job):
    job = choose_values(make_job(superlink={"address": "127.0.0.1:9092"}))
    data = job.job.data
    assert (data.eval.split, data.over_long, job.job.train.learning_rate) == (0.1, "error", 1e-3)
    assert "job.data.max_length" in job.choices.keys


def test_a_doubt_about_a_site_has_a_remedy_for_that_site(make_job):
    job = make_job(ROWS, [row | {"rating": index % 2} for index, row in enumerate(ROWS)])
    with pytest.raises(DataError) as stop:
        choose_values(job)

    overrides = shlex.split(re.search(r"`('sites[^`]+)`", stop.value.hint)[1])
    mended = decode_job(
        with_overrides(Document("job", dump_written(job) | {"kind": "federate"}), overrides, FederateJob)
    )
    assert [site.data[0].filter for site in choose_values(mended).sites] == [None, {"rating": {"min": 1}}]


def test_groups_at_only_one_site_stop_the_plan(make_job):
    job = make_job([row | {"doc_id": f"d{index // 3}"} for index, row in enumerate(ROWS[:60])], ROWS[60:])
    with pytest.raises(DataError, match="doc_id"):
        choose_values(job)
    assert choose_values(job.changed({"job.data.eval": {"by": None}})).job.data.eval.split == 0.2


def test_a_stored_federation_keeps_its_values(make_job, monkeypatch):
    job = make_job(MARKED, ROWS[50:])
    first = complete_job(job)
    run_folder(job).mkdir(parents=True)
    write_stored_job(run_folder(job), first)

    monkeypatch.setattr("lmray.job.hyperparameters.MAX_RATE", 1e-5)
    again = complete_job(job.changed({"rounds": 20}))
    assert dump(again) == dump(first) | {"rounds": 20} and check_federation(again, run_folder(job))
