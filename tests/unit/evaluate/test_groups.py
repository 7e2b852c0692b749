"""Scores by group, from the rows to the pages."""

import csv
import json
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from lmray.components.tasks.accuracy import Accuracy
from lmray.components.tasks.base import ScoredExample
from lmray.config import dump
from lmray.data.base import Example
from lmray.data.examples import read_examples
from lmray.errors import ConfigError
from lmray.evaluate.evaluator import EvalData
from lmray.evaluate.group_report import render_groups_section
from lmray.evaluate.group_scores import GROUPS_FILE
from lmray.evaluate.groups import check_group_columns, save_group_scores
from lmray.job import EvaluateJob
from lmray.launcher.summary import summarize
from lmray.store.runs.layout import list_foreign_files
from lmray.testing.jobs import tiny_job, write_jsonl
from lmray.train.record import read_record
from tests.support.in_process import run_in_process
from tests.unit.teams.console.endpoints import make_workbook


def make_job(tasks=("accuracy",), **evaluate):
    data = {"train": [{"source": "a.jsonl"}], "eval": {"split": 0.5}}
    tree = {"name": "test", "model": {"source": "x"}, "data": data, "targets": [{"label": "tuned"}]}
    return EvaluateJob.model_validate(tree | {"evaluate": {"tasks": list(tasks), **evaluate}})


def make_examples(rows):
    """Each row has a `label`."""
    examples = []
    for number, row in enumerate(rows, start=1):
        messages = ({"role": "user", "content": "?"}, {"role": "assistant", "content": row["label"]})
        examples.append(Example(messages, f"a.jsonl:{number}", row))
    return examples


def save(folder, job, rows, **answers):
    return save_examples(folder, job, make_examples(rows), **answers)


def save_examples(folder, job, examples, **answers):
    """Scores the `answers` of each target, and returns the entries of the result's details."""
    task = job.evaluate.tasks[0].for_examples(examples)
    targets = {}
    for target, texts in answers.items():
        scored = []
        for example, text in zip(examples, texts, strict=True):
            scores = task.score(example, text)
            scored.append(ScoredExample(example.completion, text, scores, task.statistics(example, text)))
        targets[target] = [(task, scored)]
    return save_group_scores(folder, job, EvalData(examples, ()), targets).to_json()


def save_sources(folder, sources, answers, **evaluate):
    """Validates on `sources`, and returns the tables."""
    job = make_job(**evaluate).changed({"data.train": sources[:1], "data.eval": {"sources": sources}})
    return save_examples(folder, job, read_examples(job.data).eval, tuned=answers)["groups"]


@pytest.fixture
def sheets(tmp_path):
    """Two sources whose rows have the same file and the same numbers."""
    head = ("prompt", "completion", "language")
    book = tmp_path / "book.xlsx"
    book.write_bytes(make_workbook(en=[head, ("one", "yes", "en")], de=[head, ("eins", "no", "de")]))
    return [{"source": str(book), "sheet": sheet} for sheet in ("en", "de")]


def list_scores(table):
    return [(group["name"], group["rows"], group["scores"]["tuned"]["value"]) for group in table["groups"]]


def test_groups_by_column_source_and_label_come_worst_first(tmp_path, monkeypatch):
    monkeypatch.setattr("lmray.evaluate.group_scores.MAX_NAME_CHARS", 1000)

    def write(name, *rows):
        return str(write_jsonl(tmp_path / name, [{"prompt": name, **row} for row in rows]))

    (tmp_path / "logs").mkdir()
    file = write("a.jsonl", {"completion": "yes", "meta": {"age": 7}})
    write("logs/1.jsonl", {"completion": "yes", "meta": {"age": "7.0"}})
    write("logs/2.jsonl", {"completion": "no", "meta": {"age": " "}}, {"completion": "no"})
    logs = str(tmp_path / "logs")
    job = make_job(group_by=["meta.age"])
    job = job.changed(
        {"data.train": [{"source": file}], "data.eval": {"sources": [{"source": file}, {"source": logs}]}}
    )
    examples = read_examples(job.data).eval
    details = save_examples(tmp_path, job, examples, base=["no"] * 4, tuned=["yes", "yes", "yes", "no"])
    column, source, label = details["groups"]
    assert list_scores(column) == [(None, 2, 0.5), ("7", 2, 1)]
    assert list_scores(source) == [(logs, 3, pytest.approx(2 / 3)), (file, 1, 1)]
    assert list_scores(label) == [("no", 2, 0.5), ("yes", 2, 1)]
    assert [group["deltas"]["tuned"]["value"] for group in label["groups"]] == [-0.5, 1]
    assert "(missing)" in "".join(render_groups_section(tmp_path))
    assert not list_foreign_files([GROUPS_FILE, f"earlier-{GROUPS_FILE}"])


def test_rows_with_the_same_location_stay_in_their_own_groups(tmp_path, sheets):
    column, *_ = save_sources(tmp_path, sheets, ["yes", "yes"], group_by=["language"])
    assert list_scores(column) == [("de", 1, 0), ("en", 1, 1)]


def test_each_entry_of_one_file_is_a_source(tmp_path, sheets):
    source, _ = save_sources(tmp_path, sheets, ["yes", "yes"])
    assert [(name.rpartition("/")[2], score) for name, _, score in list_scores(source)] == [
        ("book.xlsx (entry 2, sheet de)", 0),
        ("book.xlsx (entry 1, sheet en)", 1),
    ]


@pytest.mark.parametrize("has_split", [False, True])
def test_a_row_belongs_to_the_source_that_has_read_it(tmp_path, has_split):
    (tmp_path / "new").mkdir()
    for name, label in (("old.jsonl", "yes"), ("new/1.jsonl", "no")):
        write_jsonl(tmp_path / name, [{"prompt": f"{label} {number}", "completion": label} for number in range(4)])
    sources = [{"source": str(tmp_path / name)} for name in ("*.jsonl", "new")]
    held_out = {"split": 0.5, "stratify": True} if has_split else {"sources": sources}
    job = make_job().changed({"data.train": sources, "data.eval": held_out})

    examples = read_examples(job.data).eval
    source, _ = save_examples(tmp_path, job, examples, tuned=["yes"] * len(examples))["groups"]
    assert [(name.rpartition("/")[2], score) for name, _, score in list_scores(source)] == [("new", 0), ("*.jsonl", 1)]


def test_a_class_label_is_grouped_by_the_name_that_its_file_gives_it(tmp_path):
    sources = []
    for name, languages in (("a", ["en", "de"]), ("b", ["de", "en"])):
        features = {"language": {"_type": "ClassLabel", "names": languages}}
        columns = {"prompt": [f"{name}{number}" for number in range(3)], "completion": ["yes"] * 3}
        table = pa.table(columns | {"language": [0, 1, -1]})
        table = table.replace_schema_metadata({"huggingface": json.dumps({"info": {"features": features}})})
        pq.write_table(table, tmp_path / f"{name}.parquet")
        sources.append({"source": str(tmp_path / f"{name}.parquet")})

    column, *_ = save_sources(tmp_path, sources, ["yes", "no", "yes", "no", "yes", "no"], group_by=["language"])
    assert list_scores(column) == [("de", 2, 0), (None, 2, 0.5), ("en", 2, 1)]


def test_macro_f1_is_shown_as_accuracy_and_bleu_as_a_mean_of_rows(tmp_path):
    rows = [{"label": "one two three four five", "team": "a"}, {"label": "six seven eight nine", "team": "a"}]
    answers = ["one two three four five", "six ten"]
    (table,) = save(tmp_path, make_job(["macro_f1"]), rows, tuned=answers)["groups"]
    assert table["metric"] == "eval.accuracy"
    (table,) = save(tmp_path, make_job(["bleu"], group_by=["team"]), rows, tuned=answers)["groups"]
    assert not table["is_exact"]


def test_many_values_are_bounded_and_no_group_is_resampled(tmp_path, monkeypatch):
    calls = []
    aggregate = Accuracy.aggregate
    monkeypatch.setattr(Accuracy, "aggregate", lambda task, scored: calls.append(1) or aggregate(task, scored))
    rows = [{"label": f"l{number % 77}", "user": min(number, 149)} for number in range(160)]
    users, labels = save(tmp_path, make_job(group_by=["user"]), rows, base=["l0"] * 160, tuned=["l1"] * 160)["groups"]
    assert len(calls) == 2
    assert (users["num_groups"], len(users["groups"]), labels["num_groups"]) == (150, 10, 77)
    page = "".join(render_groups_section(tmp_path))
    assert "<td>149</td>" in page and "the other 50, with 50 of the 160 rows" in page


def test_names_stay_text(tmp_path):
    rows = [{"label": "yes", "<i>": "<script>\x1b[2J\n\ud800"}]
    details = save(tmp_path, make_job(group_by=["<i>"]), rows, tuned=["yes"])
    page = "".join(render_groups_section(tmp_path))
    assert "&lt;script&gt;" in page and "<script>" not in page and "<i>" not in page
    assert details["groups"][0]["groups"][0]["name"] == "<script>\\x1b[2J\\n\\ud800"


def test_a_failure_is_named_and_replaces_the_earlier_tables(tmp_path, monkeypatch):
    save(tmp_path, make_job(), [{"label": "yes"}], tuned=["yes"])
    monkeypatch.setattr(Accuracy, "aggregate", lambda task, scored: 1 / 0)
    details = save(tmp_path, make_job(), [{"label": "yes"}], tuned=["yes"])
    assert details["groups"] == [] and "ZeroDivisionError" in details["group_problems"][0]
    assert "ZeroDivisionError" in "".join(render_groups_section(tmp_path))

    assert save(tmp_path, make_job(["f1"]), [{"label": "yes"}], tuned=["yes"]) == {}
    assert not list(render_groups_section(tmp_path))


def test_a_column_must_be_in_some_row_and_a_task_must_score_rows():
    examples = make_examples([{"label": "yes"}, {"label": "no", "language": "de"}])
    check_group_columns(make_job(group_by=["language"]), examples)
    with pytest.raises(ConfigError, match="`langauge`") as refusal:
        check_group_columns(make_job(group_by=["langauge"]), examples)
    assert refusal.value.allowed == "label, language"
    with pytest.raises(ConfigError, match="one by one"):
        check_group_columns(make_job(["decode_speed"], group_by=["language"]), examples)


@pytest.mark.integration
def test_the_loss_of_a_group_is_that_of_its_rows_alone(tiny_model, tmp_path):
    rows = [{"prompt": f"Row {n}", "completion": "ab " * (1 + n * 7 % 5), "team": "xyz"[n % 3]} for n in range(12)]
    data = tmp_path / "rows.csv"
    with data.open("w", newline="") as file:
        writer = csv.DictWriter(file, list(rows[0]))
        writer.writeheader()
        writer.writerows(rows)
    job = tiny_job(tiny_model, data, tmp_path / "store", output={"artifact": "teams"})
    changes = {"data.eval": {"sources": [{"source": str(data)}]}, "train.max_steps": 1, "evaluate.tasks": []}
    job = job.changed(changes | {"data.score_seen_rows": True})
    first = run_in_process(job)
    assert "groups" not in first.details
    with pytest.raises(ConfigError, match="`taem`"):
        run_in_process(job.changed({"evaluate.group_by": ["taem"]}))

    job = job.changed({"evaluate.group_by": ["team"]})
    trained = run_in_process(job)
    record = read_record(Path(trained.run))
    assert trained.artifact == first.artifact and record.attempts[-1].after_step == 1
    assert trained.details["origin"]["score_digests"] == first.details["origin"]["score_digests"]
    assert not record.plan.data.findings["unused_columns"]
    assert "loss by column team" in Path(trained.run, "report.html").read_text()
    assert any("by column team, the worst is" in line for line in summarize(trained, None).format_text(200))

    def evaluate(source, **args):
        sources = [{"source": str(source)}]
        tree = {"name": "test", "storage": job.storage, "model": dump(job.model)}
        tree["data"] = {"train": sources, "eval": {"sources": sources}, "score_seen_rows": True}
        tree["targets"] = [{"label": "base"}, {"label": "tuned", "adapter": trained.artifact}]
        return run_in_process(EvaluateJob.model_validate(tree | {"evaluate": {"tasks": ["loss"], **args}}))

    packed = evaluate(data, group_by=["team"])
    assert "loss by column team" in Path(packed.run, "comparison.html").read_text()
    alone = evaluate(write_jsonl(tmp_path / "y.jsonl", rows[1::3])).metrics["eval.loss"]
    for result in (trained, packed):
        scores = list_scores(result.details["groups"][0])
        assert ("y", 4, pytest.approx(alone, rel=1e-5)) in scores
        assert [loss for _, _, loss in scores] == sorted((loss for _, _, loss in scores), reverse=True)

    # The run key does not cover the column, so only the ending can notice that its cells have changed.
    assert run_in_process(job).status == "already-done"
    data.write_text(data.read_text().replace(",y", ",w"))
    assert '"w"' in json.dumps(run_in_process(job).details["groups"])


@pytest.mark.integration
def test_preference_data_has_the_loss_of_each_source(tiny_model, tmp_path):
    sources = []
    for name, num_rows in (("a", 4), ("b", 8)):
        rows = [{"prompt": f"{name}{number}", "chosen": "yes", "rejected": "no"} for number in range(num_rows)]
        sources.append({"source": str(write_jsonl(tmp_path / f"{name}.jsonl", rows))})
    job = tiny_job(tiny_model, sources[0]["source"], tmp_path / "store", method="dpo")
    changes = {"data.train": sources, "data.eval": {"sources": sources}, "evaluate.tasks": ["loss"]}

    (table,) = run_in_process(job.changed(changes | {"train.max_steps": 1, "data.score_seen_rows": True})).details[
        "groups"
    ]

    assert {(Path(name).name, count) for name, count, _ in list_scores(table)} == {("a.jsonl", 4), ("b.jsonl", 8)}
