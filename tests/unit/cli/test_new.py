"""`lmray new`: the generated job passes `lmray check` unchanged, for every file format and file name."""

from __future__ import annotations

import csv
import json
import re
import shlex
import socket
import subprocess
import sys
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from lmray.cli.new import find_stdout_file
from lmray.data.question import PosedQuestion
from lmray.data.retrieval import read_retrieval_examples
from lmray.errors import ArtifactError
from lmray.job import load
from lmray.models.loading.source import find_model
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.jobs import run_here, write_jsonl
from lmray.testing.tiny import tiny_adapter_folder
from lmray.train.choices import choose_values
from tests.pooling_models import make_rows, save_model

PROMPT, COMPLETION = "Where is the red chair?", "In the hall."
PAIR = {"prompt": PROMPT, "completion": COMPLETION}
ODD = {"Nr.": "1", "Kunde: Frage?": PROMPT, "Antwort, kurz": COMPLETION}
CHAT = {"messages": [{"role": "user", "content": PROMPT}, {"role": "assistant", "content": COMPLETION}]}
SHAREGPT = {"dialog": [{"from": "human", "value": PROMPT}, {"from": "gpt", "value": COMPLETION}]}
PREFERENCE = {"prompt": PROMPT, "chosen": COMPLETION, "rejected": "No idea."}
TEXT = f"{PROMPT} {COMPLETION}\n\n" * 20


def jsonl(path: Path, row: dict) -> None:
    path.write_text(f"{json.dumps(row, ensure_ascii=False)}\n" * 5, encoding="utf-8")


def array(path: Path, row: dict) -> None:
    path.write_text(json.dumps([row] * 5), encoding="utf-8")


def sheet(path: Path, row: dict) -> None:
    with open(path, "w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file, delimiter="\t" if path.suffix == ".tsv" else ",")
        writer.writerows([list(row), *[list(row.values())] * 5])


def parquet(path: Path, row: dict) -> None:
    pq.write_table(pa.Table.from_pylist([row] * 5), path)


def text(path: Path, content: str) -> None:
    path.write_text(content, encoding="utf-8")


FILES = {
    "chats.jsonl": (jsonl, CHAT, "messages"),
    "a 'single' \"double\" name.jsonl": (jsonl, PAIR, "prompt `prompt`, completion `completion`"),
    "run [1] {x}, #2: 50% & $name.jsonl": (jsonl, SHAREGPT, "conversations `dialog`"),
    "質問と答え.json": (array, {"instruction": PROMPT, "input": "", "output": COMPLETION}, "alpaca"),
    "FAQ.csv": (sheet, ODD, "prompt `Kunde: Frage?`, completion `Antwort, kurz`"),
    "2024.tsv": (sheet, {"question": PROMPT, "1e5": COMPLETION}, "prompt `question`, completion `1e5`"),
    "reviews.csv": (sheet, {"text": PROMPT, "label": "0"}, "prompt `text`, completion `label`"),
    "better.parquet": (parquet, PREFERENCE, "preference"),
    "- notes.md": (text, TEXT, "text"),
}


@pytest.fixture(autouse=True)
def _quick(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("lmray.scheduling.resources.hardware.measure_flops", lambda *_, **__: 1e12)


def written(result) -> Path:
    """Saves a command's stdout, as `> job.yaml` does."""
    assert result.code == 0, result.err
    path = Path("job.yaml")
    path.write_text(result.out, encoding="utf-8")
    return path


def plan(result):
    """The generated job with the values of its plan."""
    return choose_values(load(written(result)))


@pytest.mark.parametrize("name", FILES)
def test_generated_train_job_passes_check(cli, tiny_model, name):
    write, content, expected = FILES[name]
    write(Path(name), content)
    result = cli("new", "train", "--model", tiny_model, "--", name)
    assert expected in result.err
    checked = cli("check", written(result))
    assert checked.code == 0, checked.err + result.out
    warnings = [line for line in checked.out.splitlines() if line.startswith("warning ")]
    expected = ("prompt that also occurs in training", "too few to learn")  # the rows are few, and identical
    assert all(any(text in line for text in expected) for line in warnings)


def test_a_column_of_labels_becomes_decisions_unless_they_are_to_be_generated(cli, tiny_model):
    teams = ("1", "no", "pay: roll")
    write_jsonl(Path("a.jsonl"), [{"ticket": f"ticket {index}", "team": teams[index % 3]} for index in range(12)])
    result = cli("new", "train", "a.jsonl", "--model", tiny_model)
    job = plan(result)
    assert "column `team` has 3" in result.err and "--generate" in result.err and "warning" not in result.err
    assert job.data.question.choices == teams and [task.name for task in job.evaluate.tasks] == ["loss", "decision"]

    job = plan(cli("new", "train", "a.jsonl", "--model", tiny_model, "--generate", "--name", "text"))
    assert job.data.question is None and "accuracy" in [task.name for task in job.evaluate.tasks]
    assert job.data.eval.stratify


@pytest.mark.slow
@pytest.mark.parametrize(
    ("labels", "choices", "note"),
    [
        ([None, 0, 1], ("0", "1"), "6 rows have an empty completion"),
        ([None, 0.0, 1.0], ("0.0", "1.0"), "6 rows have an empty completion"),  # as pandas writes such a column
        (["Spam", "ham", "spam"], ("ham", "spam"), "`Spam`"),
    ],
)
def test_missing_labels_and_those_that_differ_in_case_are_named(cli, tiny_model, labels, choices, note):
    write_jsonl(Path("a.jsonl"), [{"text": f"mail {index}", "label": labels[index % 3]} for index in range(18)])
    result = cli("new", "train", "a.jsonl", "--model", tiny_model)
    assert load(written(result)).data.question.choices == choices and note in result.err


def test_an_uncertain_table_stops_with_a_mapping_that_gives_its_job(cli, tiny_model):
    rows = [{"text": f"Mail {n}.", "team's queue": "ab"[n % 2], "priority": "xyz"[n % 3]} for n in range(12)]
    command = ("new", "train", write_jsonl(Path("a.jsonl"), rows), "--model", tiny_model)
    refused = cli(*command)
    assert (refused.code, refused.out) == (2, "")
    result = cli(*command, *shlex.split(re.search(r"`(--mapping .*?)`", refused.err)[1]))
    data = plan(result).data
    assert data.question.choices == ("x", "y", "z") and data.eval.stratify
    assert re.search(r"not used +`team's queue` \(label\)", result.err) and re.search(r"user +Mail 0", result.err)

    named = cli(*command, "--mapping", """{name: decision, input: [text, priority], label: "team's queue"}""")
    assert load(written(named)).data.question.choices == ("a", "b")
    assert "--embed" in cli(*command, "--mapping", "{name: retrieval, query: text}").err


def test_several_sources_make_one_named_job(cli, tiny_model):
    jsonl(Path("a.jsonl"), CHAT)
    sheet(Path("b.csv"), ODD)
    job = load(written(cli("new", "train", "a.jsonl", "b.csv", "--model", tiny_model, "--name", "both")))
    assert [one.source for one in job.data.train] == ["a.jsonl", "b.csv"]
    assert job.name == job.output.artifact == "both"


def test_unusable_data_exits_2_without_output(cli, tiny_model):
    jsonl(Path("numbers.jsonl"), {"a": 1, "b": 2})
    result = cli("new", "train", "numbers.jsonl", "--model", tiny_model)
    assert (result.code, result.out) == (2, "") and "columns a, b" in result.err
    result = cli("new", "train", "nowhere.csv", "--model", tiny_model)
    assert (result.code, result.out) == (2, "") and "no such file" in result.err


@pytest.fixture
def register(tmp_path, tiny_model):
    """Registers an adapter of the tiny model, as training does."""

    def put(name: str, model: Path = tiny_model, **chat) -> None:
        base = find_model(str(model))
        folder = tiny_adapter_folder(model, tmp_path / name, seed=1)
        origin = {"source": base.source, "revision": None, "digest": base.digest, **chat}
        Artifacts(open_store()).register(name, folder, base=origin)

    return put


def test_generated_serve_job_passes_check(cli, register):
    register("faq")
    register("関数")
    Artifacts(open_store()).promote("関数", "production")
    path = written(cli("new", "serve"))
    job = load(path)
    assert [(one.artifact, one.stage) for one in job.adapters] == [("faq", "production"), ("関数", "production")]
    checked = cli("check", path)
    assert checked.code == 0, checked.err
    assert [one.artifact for one in load(written(cli("new", "serve", "faq"))).adapters] == ["faq"]


def test_new_serve_names_a_decision_model_and_chat_prints_its_label(cli, register, tiny_model, tmp_path):
    register("faq")
    registry = Artifacts(open_store())
    PosedQuestion("Spam?", (True, False), ("Y", "N"), "Spam?").save(tmp_path / "faq")
    registry.register("spam", tmp_path / "faq", base=registry.find("faq").base)

    notes = cli("new", "serve").err
    assert "decisions  spam" in notes and "decisions  faq" not in notes
    assert cli("chat", f"{tiny_model}:spam", "hi", "--max-tokens", "1").out in ("true\n", "false\n")
    assert cli("chat", f"{tiny_model}:faq", "hi", "--max-tokens", "1").out not in ("true\n", "false\n")


def test_adapter_with_other_chat_template_is_served_merged(cli, register):
    register("plain", chat_template="plain")
    register("usual")
    job = load(written(cli("new", "serve", "plain", "usual")))
    assert job.model.chat_template == "plain"
    assert [(one.artifact, one.merged) for one in job.adapters] == [("plain", False), ("usual", True)]


def test_full_model_is_served_as_base(cli, tiny_model):
    registry = Artifacts(open_store())
    registry.register("whole", tiny_model, base={"source": "x", "digest": "y"}, kind="model")
    path = written(cli("new", "serve", "whole"))
    assert load(path).model.source == "artifact:whole@production" and cli("check", path).code == 0


def test_empty_registry_hints_at_training(cli):
    result = cli("new", "serve")
    assert (result.code, result.out) == (2, "") and "no artifacts yet" in result.err and "lmray new train" in result.err


def test_adapters_of_two_base_models_get_replicas_each_only_if_named(cli, register, wide_model):
    register("faq")
    register("other", wide_model)
    assert [one.name for one in load(written(cli("new", "serve", "faq", "other"))).models] == ["faq", "other"]
    result = cli("new", "serve")
    assert "skipped    faq" in result.err and [one.artifact for one in load(written(result)).adapters] == ["other"]


def test_unsupported_adapter_is_served_merged(cli, register, monkeypatch):
    def refuse(*_):
        raise ArtifactError("adapter", "is no plain LoRA")

    register("faq")
    register("other")
    monkeypatch.setattr("lmray.models.loading.adapter_folder.read_adapter_folder", refuse)
    assert [one.merged for one in load(written(cli("new", "serve"))).adapters] == [True, True]


def test_occupied_port_is_avoided(cli, register):
    register("faq")
    with socket.socket() as taken:
        port = load(written(cli("new", "serve"))).http.port
        taken.bind(("127.0.0.1", port))
        taken.listen()
        assert load(written(cli("new", "serve"))).http.port != port


def test_next_command_names_redirected_file(tmp_path):
    """After `lmray new serve > serve.yaml` it must not name `job.yaml`, which trains."""
    command = [
        sys.executable,
        "-c",
        f"import sys; from lmray.cli.new import {find_stdout_file.__name__} as find; print(find(), file=sys.stderr)",
    ]
    with open(tmp_path / "serve.yaml", "w", encoding="utf-8") as file:
        process = subprocess.run(command, stdout=file, stderr=subprocess.PIPE, text=True, check=True, cwd=tmp_path)
    assert process.stderr == "serve.yaml\n"
    process = subprocess.run(command, capture_output=True, text=True, check=True)
    assert process.stderr == "None\n"


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["encoder", "reranker"])
def test_embed_job_runs_and_its_result_is_served(cli, tmp_path, kind):
    folder = save_model(tmp_path / kind, kind)
    write_jsonl(Path("pairs.jsonl"), make_rows(400))
    job = load(written(cli("new", "train", "--embed", "pairs.jsonl", "--model", folder)), "train.max_steps=1")
    assert job.method.name == {"encoder": "embed", "reranker": "rerank"}[kind]
    assert job.data.train[0].mapping.negatives == ("negative",)
    assert {"eval.recall_at_1", "base.ndcg_at_10"} <= run_here(job, tmp_path / "scratch").metrics.keys()
    assert load(written(cli("new", "serve"))).engine.name == "auto"
    checked = cli("check", "job.yaml")
    assert checked.code == 0, checked.err


@pytest.mark.integration
def test_embed_follows_a_split_column_or_the_named_validation_rows(cli, tmp_path):
    rows = [row | {"split": "train" if number < 30 else "test"} for number, row in enumerate(make_rows(40))]
    write_jsonl(Path("pairs.jsonl"), rows)
    write_jsonl(Path("checked.jsonl"), make_rows(46)[40:])
    command = ["new", "train", "--embed", "pairs.jsonl", "--model", save_model(tmp_path / "encoder", "encoder")]

    for options, num_held_out in (([], 10), (["--eval", "checked.jsonl"], 6)):
        data = plan(cli(*command, *options)).data
        assert len(read_retrieval_examples(data).eval) == num_held_out and data.train[0].filter == {"split": "train"}


@pytest.mark.integration
def test_embed_takes_the_override_that_its_error_names(cli, tmp_path):
    rows = make_rows(40)
    write_jsonl(Path("pairs.jsonl"), [*rows, rows[0] | {"query": None}])
    command = ["new", "train", "--embed", "pairs.jsonl", "--model", save_model(tmp_path / "encoder", "encoder")]
    (override,) = set(re.findall(r"`(data\.[^`]+)`", cli(*command).err))
    assert load(written(cli(*command, override))).data.bad_rows == "skip"


@pytest.mark.integration
def test_embed_prints_the_roles_and_an_example_and_trains_no_mismatch(cli, tmp_path):
    rows = [{"id": n, "question1": f"card {n}", "question2": f"fee {n}", "is_duplicate": n % 2} for n in range(20)]
    write_jsonl(Path("pairs.jsonl"), rows)
    result = cli("new", "train", "--embed", "pairs.jsonl", "--model", save_model(tmp_path / "encoder", "encoder"))
    assert "query `question1`, document `question2`, label `is_duplicate`" in result.err
    assert "10 more skipped" in result.err and "pairs.jsonl: column id" in result.err
    assert re.search(r"query +card (\d*[13579])\n +positive +fee \1\n", result.err)
    assert load(written(result)).data.train[0].mapping.min_relevance == 0.5

    result = cli("new", "train", "--embed", "pairs.jsonl", "--model", save_model(tmp_path / "reranker", "reranker"))
    assert not plan(result).evaluate.tasks


@pytest.mark.integration
def test_embed_takes_the_mapping_of_its_refusal_and_the_instruction_of_flag_embedding(cli, tmp_path):
    command = "new", "train", "--embed", "rows.jsonl", "--model", save_model(tmp_path / "encoder", "encoder")
    rows = [{"query": f"card {n}", "pos": [f"fee {n}"], "neg": [f"pin {n}"], "prompt": "app: "} for n in range(20)]
    write_jsonl(Path("rows.jsonl"), rows)
    assert load(written(cli(*command))).model.prompts == {"query": "app: "}

    write_jsonl(Path("rows.jsonl"), [row | {"prompt": row["query"]} for row in rows])
    refused = cli(*command)
    assert refused.code == 2 and "`prompt` holds text" in refused.err
    option = shlex.split(re.search(r"`(--mapping .*?)`", refused.err)[1])
    assert load(written(cli(*command, *option))).data.train[0].mapping.negatives == ("neg",)
