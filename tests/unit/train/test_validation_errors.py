"""A run's table of errors: for each kind of run, from each kind of file, and until the run is removed."""

from __future__ import annotations

import csv
import json
import shutil
from dataclasses import replace
from pathlib import Path

import openpyxl
import pytest
import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM

from lmray.api.location import Location
from lmray.api.results import JobResult
from lmray.cli import runs
from lmray.context import LocalContext
from lmray.evaluate.error_ranking import rank_rows
from lmray.evaluate.error_table import read_error_table
from lmray.evaluate.evaluator import TargetResult
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import run_here, tiny_job, tiny_rows, write_jsonl
from lmray.train.ending.final_evaluation import get_held_out
from lmray.train.planning.prepare import prepare_training
from lmray.train.program import train
from lmray.train.record import read_record
from lmray.train.reporting.compare import RunComparison, write_comparison

pytestmark = pytest.mark.integration

SPLIT = {"split": 0.5, "by": None}


def run(job, tmp_path) -> JobResult:
    result = run_here(job, tmp_path / "scratch")
    assert "warnings" not in result.details or not any("worst rows" in text for text in result.details["warnings"])
    return JobResult.from_result(result, Location.here(job.storage))


def read_line(file: str, row: int) -> dict:
    return json.loads(Path(file).read_text(encoding="utf-8").split("\n")[row - 1])


def write_table(path: Path) -> dict[str, int]:
    """Writes 12 rows with gaps and line breaks, and returns where an editor or a sheet shows each prompt."""
    prompts = [f"first {index}\nsecond" if index % 3 == 0 else f"row {index}" for index in range(12)]
    if path.suffix == ".xlsx":
        book = openpyxl.Workbook()
        for cells in (["prompt", "completion"], [], *([prompt, "a"] for prompt in prompts)):
            book.active.append(cells)
        book.save(path)
        return {prompt: row for row, prompt in enumerate(prompts, 3)}

    text = "prompt,completion\n" if path.suffix == ".csv" else "\n"
    places = {}
    for index, prompt in enumerate(prompts):
        places[prompt] = text.count("\n") + 1
        text += f'"{prompt}",a' if path.suffix == ".csv" else json.dumps({"prompt": prompt, "completion": "a"})
        text += "\n\n" if index % 4 == 0 else "\n"
    path.write_text(text)
    return places


@pytest.mark.parametrize("name", ["rows.csv", "rows.jsonl", "rows.xlsx"])
def test_row_numbers_are_those_of_the_file_also_from_the_cache(name, tiny_model, tmp_path):
    places = write_table(tmp_path / name)
    copy = tmp_path / "copy" / name  # it has the same tokens, and so shares their cache
    copy.parent.mkdir()
    copy.write_bytes((tmp_path / name).read_bytes())

    for path in (tmp_path / name, tmp_path / name, copy):
        job = tiny_job(tiny_model, path, tmp_path / "store", data__eval=SPLIT)
        held_out = get_held_out(prepare_training(job))
        values = {"loss": dict.fromkeys(range(len(held_out.examples)), 1.0)}
        rows = rank_rows(TargetResult({}, ()), held_out, job.evaluate, values=values).rows
        assert len(rows) == 6
        assert [(row.file, row.row) for row in rows] == [(str(path), places[row.prompt]) for row in rows]

        with open(path, newline="", errors="replace") as file:
            cells = [record[:1] for record in csv.reader(file)] if name == "rows.csv" else None
        assert [row.sheet_row for row in rows] == [cells and cells.index([row.prompt]) + 1 for row in rows]


def test_a_run_without_tasks_lists_each_rows_own_loss_until_it_is_removed(tiny_model, tmp_path):
    rows = tiny_rows()
    for row in rows[::5]:
        row["prompt"] *= 40  # too long, so that there are fewer losses than rows
    job = tiny_job(tiny_model, write_jsonl(tmp_path / "rows.jsonl", rows), tmp_path / "store", data__eval=SPLIT)
    frame = run(job, tmp_path).read_errors()
    prepared = prepare_training(job)
    assert len(prepared.eval_sequences) < len(frame) < len(prepared.examples.eval)
    assert "answer" not in frame and frame["loss"].is_monotonic_decreasing

    folder = run_folder(job)
    model = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(tiny_model), folder / "adapter")
    by_place = {item.where: item for item in prepared.eval.examples}
    for row in frame.itertuples():
        item = by_place[f"{row.file}:{row.row}"]
        ids, labels = torch.tensor(item.input_ids).long()[None], torch.tensor(item.labels).long()[None]
        assert row.loss == pytest.approx(model(ids, labels=labels).loss.item(), abs=1e-4)
        assert row.prompt == rows[row.row - 1]["prompt"]
    assert f"rows.jsonl:{frame['row'][0]}<" in (folder / "report.html").read_text(encoding="utf-8")

    result = run(job.changed({"evaluate": {"tasks": ["f1"], "max_new_tokens": 2, "max_examples": 3}}), tmp_path)
    assert len(result.read_errors()) == 3 and (folder / "earlier-errors-tuned.csv").is_file()
    (folder / "notes.txt").touch()
    runs.remove([job.name], yes=True, store=job.storage)
    assert [path.name for path in folder.rglob("*")] == ["notes.txt"]


def test_a_trial_or_a_site_writes_no_table(tiny_model, tiny_data, tmp_path):
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store", train__max_steps=1)
    result = train(job, LocalContext(run_folder(job), scratch=tmp_path / "scratch", has_report=False))
    assert "error_sheets" not in result.details and not list(run_folder(job).glob("errors-*"))


@pytest.mark.parametrize("method", ["dpo", "kto"])
def test_preference_rows_are_ranked_by_their_margin(method, tiny_model, tmp_path):
    rows = []
    for index, row in enumerate(tiny_rows(12)):
        sides = {"chosen": row["completion"], "rejected": f"no {index}"}
        labeled = {"completion": row["completion"], "label": index % 2 == 0}
        rows.append({"prompt": f"{index} {row['prompt']}", **(sides if method == "dpo" else labeled)})
    data = write_jsonl(tmp_path / "rows.jsonl", rows)
    job = tiny_job(tiny_model, data, tmp_path / "store", method=method, data__eval=SPLIT, train__max_steps=2)
    result = run(job, tmp_path)

    frame = result.read_errors()
    assert len(frame) == 6 and frame["preference_margin"].is_monotonic_increasing
    assert frame["preference_accuracy"].mean() == pytest.approx(result.metrics["eval.preference_accuracy"])
    for row in frame.itertuples():
        line = read_line(row.file, row.row)
        if method == "dpo":
            assert (row.expected, row.rejected) == (line["chosen"], line["rejected"])
        else:
            assert (row.expected if line["label"] else row.rejected) == line["completion"]

    record = read_record(Path(result.run))
    other = replace(record, job=record.job.replace(f"name: {method}", "name: simpo"))
    assert "depends on method.name" in RunComparison([record, other]).describe_row_changes()[0]


def test_decisions_are_compared_after_labels_were_corrected(tiny_model, tmp_path):
    teams = ("cards", "loans", "payroll")
    mapping = {"name": "decision", "input": "ticket", "label": "team", "instructions": "Team?", "choices": teams}
    mapping["list_choices"] = False
    rows = [{"ticket": f"{index} " + "xyz"[index % 3] * 12, "team": teams[index % 3]} for index in range(36)]
    source = {"source": str(write_jsonl(tmp_path / "train.jsonl", rows[:24])), "mapping": mapping}
    validation = tmp_path / "validation.jsonl"

    def run_on(name, held_out, steps):
        write_jsonl(validation, held_out)
        data = {"train": [source], "eval": {"sources": [source | {"source": str(validation)}]}}
        changes = {"evaluate": {"tasks": ["decision"]}, "train": {"max_steps": steps, "learning_rate": 0.02}}
        job = tiny_job(tiny_model, validation, tmp_path / "store", name=name, **changes)
        return run(job.changed({"data": data}), tmp_path)

    first = run_on("first", [{**rows[24], "team": "loans"}, *rows[25:]], 1)
    second = run_on("second", rows[24:35][::-1], 30)
    before, after = first.read_errors(), second.read_errors()
    wrong = before[before["accuracy"] == 0]
    assert wrong.index.tolist() == list(range(len(wrong))) and wrong["confidence"].is_monotonic_decreasing
    with open(Path(second.run, "errors-tuned.csv"), encoding="utf-8-sig", newline="") as file:
        assert [int(row["row"]) for row in csv.DictReader(file)] == after["row"].tolist()

    comparison = RunComparison([read_record(Path(result.run)) for result in (first, second)])
    (changes,) = comparison.row_changes
    both = before.merge(after, on=["prompt", "expected"])
    fixed = both[both["accuracy_x"] < both["accuracy_y"]]
    assert len(fixed) and {new.row for _, new in changes.fixed} == set(fixed["row_y"])
    assert (changes.num_relabeled, changes.num_only_before, changes.num_only_after) == (1, 1, 0)
    write_comparison(comparison, tmp_path / "runs.html")
    page = (tmp_path / "runs.html").read_text(encoding="utf-8")
    assert f"{len(fixed)} fixed" in page and all(f"validation.jsonl:{row}<" in page for row in fixed["row_y"])


def test_losses_of_different_base_models_are_not_compared(tiny_model, wide_model, tiny_data, tmp_path):
    records = []
    for name, model in (("one", tiny_model), ("two", wide_model)):
        result = run(tiny_job(model, tiny_data, tmp_path / "store", name=name, train__max_steps=1), tmp_path)
        records.append(read_record(Path(result.run)))
    assert "not compared" in RunComparison(records).describe_row_changes()[0]
    assert "0 better, 0 worse, 8 unchanged" in RunComparison(records[:1] * 2).describe_row_changes()[0]

    masked = replace(records[0], job=records[0].job.replace("mask_history: false", "mask_history: true"))
    assert "depends on data.mask_history" in RunComparison([records[0], masked]).describe_row_changes()[0]


def test_prompts_of_an_online_method_are_ranked_by_their_reward(tiny_model, tiny_data, tmp_path):
    method = {"name": "grpo", "rewards": ["exact_match"], "num_generations": 2, "max_completion_length": 2}
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store", method=method, train__max_steps=1)
    result = run(job.changed({"evaluate.max_examples": 3}), tmp_path)
    table = read_error_table(Path(result.run), "tuned")
    assert table.metric == "greedy_reward" and len(table.rows) == 3
    assert all(row.prompt == read_line(row.file, row.row)["prompt"] for row in table.rows)


def test_another_machine_reads_the_table_from_a_bucket(tiny_model, tiny_data, bucket, tmp_path):
    result = run(tiny_job(tiny_model, tiny_data, bucket, train__max_steps=1), tmp_path)
    shutil.rmtree(result.run)  # this machine's mirror of the run
    assert len(result.read_errors()) == 8
    assert open_store(bucket).get("runs/tiny/errors-tuned.csv").count(b"\n") == 1 + 8
