"""A hint of `lmray new train` or `lmray.new_job` works when it is pasted into the same call."""

import re
import shlex

import pandas as pd
import pytest
from typer.testing import CliRunner

import lmray
from lmray.cli.new import app
from lmray.data.examples import read_examples
from lmray.errors import ConfigError, DataError
from lmray.evaluate.command import EvaluateCommand, make_job
from lmray.new.hints import check_data_argument, is_override, to_command_line, to_python
from lmray.new.train import scaffold_train_job
from lmray.testing.jobs import write_jsonl

ROWS = [
    {"prompt": f"How do I reset device {n}?", "response": f"Hold its button for {n} seconds.", "correctness": n % 5}
    for n in range(40)
]


def paste(message: str, name: str) -> dict:
    """The keyword argument `name` that `message` suggests."""
    return eval(f"dict({re.findall(f'`({name}=[^`]+)`', message)[0]})")


def list_rows(job) -> list:
    examples = read_examples(job.data)
    return [example.columns for example in (*examples.train, *examples.eval)]


@pytest.mark.parametrize(
    ("hint", "command", "python"),
    [
        ("`data.bad_rows: skip`", "`data.bad_rows=skip`", '`overrides=["data.bad_rows=skip"]`'),
        ("`'data.eval.by=doc id'`", "`'data.eval.by=doc id'`", '`overrides=["data.eval.by=doc id"]`'),
        ("`header_row: 3`", "`--header-row 3`", "`header_row=3`"),
        ("`encoding: cp1252`", "`--encoding cp1252`", "`encoding='cp1252'`"),
        ("`mapping: {prompt: [a, b]}`", "`--mapping '{prompt: [a, b]}'`", "`mapping={'prompt': ['a', 'b']}`"),
        ("add `--embed`", "add `--embed`", "add `embed=True`"),
        ("`--mapping it's`", "`--mapping it's`", "`--mapping it's`"),
    ],
)
def test_a_hint_is_spelled_for_its_caller(hint, command, python):
    assert to_command_line(hint) == command
    assert to_python(hint) == to_python(command) == python


def test_a_partition_folder_is_no_override():
    assert not any(map(is_override, ["label=false", "data=2024/a.csv", "data.csv", "train.d/x=1"]))


@pytest.mark.integration
def test_new_job_names_the_frames_rows_and_takes_its_own_hints(tiny_model, caplog):
    frame = pd.DataFrame(ROWS, index=range(100, 140)).astype({"prompt": object})
    frame.loc[103, "response"] = None
    frame.loc[109, "prompt"] = True
    with pytest.raises(DataError) as caught:
        lmray.new_job(frame, model=tiny_model)
    assert caught.value.where == "row 109 of the DataFrame (iloc 9): column `prompt`"

    skip = paste(str(caught.value), "overrides")["overrides"]
    with pytest.raises(DataError, match="`correctness` may rate") as caught:
        lmray.new_job(frame, model=tiny_model, overrides=skip)
    every_row = paste(str(caught.value), "mapping")
    assert len(list_rows(lmray.new_job(frame, model=tiny_model, overrides=skip, **every_row))) == 38
    assert "row 103 of the DataFrame" in caplog.text and "snapshots/" not in caplog.text

    rated = paste(str(caught.value), "overrides")
    job = lmray.new_job(frame, model=tiny_model, overrides=skip + rated["overrides"])
    assert sorted(row["correctness"] for row in list_rows(job)) == [3] * 7 + [4] * 7

    with pytest.raises(ConfigError, match=r"data\.bad_rows"):
        lmray.new_job(frame, model=tiny_model, overrides=["data.bad_rows=drop"])


@pytest.mark.integration
def test_a_job_with_a_frame_as_its_source_names_the_frames_row(tiny_model):
    frame = pd.DataFrame({"prompt": ["a", True], "completion": ["b", "c"]})
    job = {"kind": "train", "name": "t", "model": {"source": tiny_model}, "method": "sft", "adapter": "lora"}
    with pytest.raises(DataError, match=r"^row 1 of the DataFrame"):
        lmray.check(job | {"data": {"train": [{"source": frame}]}})


@pytest.mark.integration
def test_a_stop_at_a_verdict_leads_to_the_right_answers(tiny_model, caplog):
    rows = [
        {"question": row["prompt"], "answer": row["response"], "is_correct": row["correctness"] > 0} for row in ROWS
    ]
    with pytest.raises(DataError) as caught:
        lmray.new_job(rows, model=tiny_model)
    mapping = paste(str(caught.value).partition("only rates")[2], "mapping")
    lmray.new_job(rows, model=tiny_model, **mapping)
    job = lmray.new_job(rows, model=tiny_model, **mapping, **paste(caplog.text, "overrides"))
    assert [row["is_correct"] for row in list_rows(job)] == [True] * 32


@pytest.mark.integration
def test_whole_numbers_that_a_gap_made_floats_get_a_warning(tiny_model, caplog):
    frame = pd.DataFrame({"prompt": [f"Twice {n}?" for n in range(30)], "completion": [None, *range(2, 60, 2)]})
    lmray.new_job(frame, model=tiny_model)
    assert "`2.0`" in caplog.text and "convert_dtypes" in caplog.text


@pytest.mark.integration
@pytest.mark.parametrize("is_pipeline", [False, True])
def test_the_command_takes_its_own_hints(tmp_path, tiny_model, is_pipeline):
    rows = [
        {"prompt": row["prompt"], "response": row["response"], "meta": {"score": row["correctness"]}} for row in ROWS
    ]
    path = write_jsonl(tmp_path / "rated.jsonl", [*rows, {"prompt": "Why?", "meta": {"score": 4}}])
    arguments = ["train", str(path), "--model", str(tiny_model)]
    if is_pipeline:
        arguments += ["--unlabeled", str(write_jsonl(tmp_path / "new.jsonl", [{"prompt": "A?"}, {"prompt": "B?"}]))]

    def paste_override(message: str) -> list[str]:
        return shlex.split(re.findall(r"`('?data\.(?:bad_rows|train)[^`]+)`", message)[0])

    arguments += paste_override(str(CliRunner().invoke(app, arguments).exception))
    arguments += paste_override(str(CliRunner().invoke(app, arguments).exception))
    result = CliRunner().invoke(app, arguments, catch_exceptions=False)
    assert "may rate" not in result.stderr

    (tmp_path / "job.yaml").write_text(result.stdout)
    job = lmray.load(tmp_path / "job.yaml")
    if is_pipeline:
        sections = [job.steps[name].job.data for name in ("teacher", "train")]  # the synthesis inherits its data
        assert all(data.bad_rows == "skip" and data.train[0].filter == {"meta.score": {"min": 3}} for data in sections)
    else:
        assert sorted(row["meta"]["score"] for row in list_rows(job)) == [3] * 8 + [4] * 8


@pytest.mark.integration
def test_a_ratings_filter_keeps_the_datas_own_split_and_filters_both_sides(tiny_model):
    rows = [row | {"split": "train" if number < 30 else "validation"} for number, row in enumerate(ROWS)]
    with pytest.raises(DataError) as caught:
        lmray.new_job(rows, model=tiny_model)
    examples = read_examples(lmray.new_job(rows, model=tiny_model, **paste(str(caught.value), "overrides")).data)
    assert [example.columns["correctness"] for example in examples.train] == [3, 4] * 6
    assert [example.columns["correctness"] for example in examples.eval] == [3, 4] * 2


def test_a_whole_field_is_not_taken_for_a_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigError, match="--name faq"):
        check_data_argument("name=faq")
    with pytest.raises(ConfigError, match="`sharding` in the job file"):
        check_data_argument("sharding=fsdp2")
    with pytest.raises(ConfigError, match="change `preemptible` in the job file"):
        check_data_argument("preemptible=false")
    check_data_argument("method=dpo")
    assert is_override("method=dpo") and is_override("adapter={name: lora, init_from: runs/a}")
    (tmp_path / "method=dpo").mkdir()
    assert not is_override("method=dpo") and not is_override("method=a/*.csv")
    (tmp_path / "name=faq").mkdir()
    check_data_argument("name=faq")


@pytest.mark.integration
def test_the_summary_follows_the_overrides(tmp_path, tiny_model):
    rows = [
        {"prompt": row["prompt"], "completion": row["response"], "fold": "abc"[n % 3]} for n, row in enumerate(ROWS)
    ]
    sources = [str(write_jsonl(tmp_path / "a.jsonl", rows))]
    with pytest.raises(DataError) as caught:
        scaffold_train_job(sources, model=str(tiny_model), name="a")
    (pasted,) = re.findall("filter like `([^`]+)`", caught.value.hint)
    overrides = [*shlex.split(pasted), "data.train.0.mapping={prompt: completion, completion: prompt}"]
    summary = "\n".join(scaffold_train_job(sources, model=str(tiny_model), name="a", overrides=overrides).findings)
    assert "filter like" not in summary
    assert re.search("column +prompt +`completion`", summary)


@pytest.mark.integration
def test_two_notations_of_one_column_get_a_warning(tiny_model, caplog):
    frame = pd.DataFrame({"prompt": [row["prompt"] for row in ROWS], "completion": pd.date_range("2025", periods=40)})
    lmray.new_job(frame[:30], eval=frame[30:], model=tiny_model)
    assert "only days" not in caplog.text
    frame.loc[3, "completion"] = pd.Timestamp("2025-03-01 10:00")
    lmray.new_job(frame[:30], eval=frame[30:], model=tiny_model)
    assert "column `completion` has a time of day" in caplog.text


@pytest.mark.integration
def test_evaluate_takes_the_hint_of_a_bad_row(tmp_path, tiny_model):
    path = write_jsonl(tmp_path / "a.jsonl", [{"prompt": "p", "completion": "c"}, {"prompt": "q"}])

    def read_rows(*pasted: str):
        job = make_job(EvaluateCommand(["base", *pasted], "loss", [str(path)], model=str(tiny_model)))
        assert job.data is not None
        return read_examples(job.data).eval

    with pytest.raises(DataError) as caught:
        read_rows()
    assert len(read_rows(*re.findall(r"`(data\.[^`]+)`", str(caught.value)))) == 1
