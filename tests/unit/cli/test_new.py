"""`lmray new`: what it writes passes `lmray check` as it stands, for every kind of file and whatever its name."""

from __future__ import annotations

import csv
import json
import socket
import subprocess
import sys
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from lmray.artifacts.artifact import Artifacts
from lmray.errors import ArtifactError
from lmray.job import load
from lmray.models.loading.source import find_model
from lmray.storage.store import open_store
from lmray.testing.tiny import tiny_adapter_folder

ASKED, ANSWER = "Where is the red chair?", "In the hall."
PAIR = {"prompt": ASKED, "completion": ANSWER}
ODD = {"Nr.": "1", "Kunde: Frage?": ASKED, "Antwort, kurz": ANSWER}
CHAT = {"messages": [{"role": "user", "content": ASKED}, {"role": "assistant", "content": ANSWER}]}
SHARED = {"dialog": [{"from": "human", "value": ASKED}, {"from": "gpt", "value": ANSWER}]}
BETTER = {"prompt": ASKED, "chosen": ANSWER, "rejected": "No idea."}
TEXT = f"{ASKED} {ANSWER}\n\n" * 20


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
    "run [1] {x}, #2: 50% & $name.jsonl": (jsonl, SHARED, "conversations `dialog`"),
    "質問と答え.json": (array, {"instruction": ASKED, "input": "", "output": ANSWER}, "alpaca"),
    "FAQ.csv": (sheet, ODD, "prompt `Kunde: Frage?`, completion `Antwort, kurz`"),
    "2024.tsv": (sheet, {"on": ASKED, "1e5": ANSWER}, "prompt `on`, completion `1e5`"),
    "reviews.csv": (sheet, {"text": ASKED, "label": "0"}, "prompt `text`, completion `label`"),
    "better.parquet": (parquet, BETTER, "preference"),
    "- notes.md": (text, TEXT, "text"),
}


@pytest.fixture(autouse=True)
def _quick(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for module in ("lmray.train.scaffold", "lmray.resources.hardware"):
        monkeypatch.setattr(f"{module}.measure_flops", lambda *_, **__: 1e12)


def written(said) -> Path:
    """What a command wrote to stdout, as `> job.yaml` puts it into a file."""
    assert said.code == 0, said.err
    path = Path("job.yaml")
    path.write_text(said.out, encoding="utf-8")
    return path


@pytest.mark.parametrize("name", FILES)
def test_a_job_for_any_file_passes_its_check(cli, tiny_model, name):
    write, content, told = FILES[name]
    write(Path(name), content)
    said = cli("new", "train", "--model", tiny_model, "--", name)
    assert told in said.err
    checked = cli("check", written(said))
    assert checked.code == 0, checked.err + said.out
    warnings = [line for line in checked.out.splitlines() if line.startswith("warning ")]
    assert all("prompt that also occurs in training" in line for line in warnings)  # the rows are all one


def test_several_sources_are_one_job_that_is_named_as_asked(cli, tiny_model):
    jsonl(Path("a.jsonl"), CHAT)
    sheet(Path("b.csv"), ODD)
    job = load(written(cli("new", "train", "a.jsonl", "b.csv", "--model", tiny_model, "--name", "both")))
    assert [one.source for one in job.data.train] == ["a.jsonl", "b.csv"]
    assert job.name == job.output.artifact == "both"


def test_what_cannot_be_learned_from_is_wrong_input_and_nothing_is_written(cli, tiny_model):
    jsonl(Path("numbers.jsonl"), {"a": 1, "b": 2})
    said = cli("new", "train", "numbers.jsonl", "--model", tiny_model)
    assert (said.code, said.out) == (2, "") and "columns a, b" in said.err
    said = cli("new", "train", "nowhere.csv", "--model", tiny_model)
    assert (said.code, said.out) == (2, "") and "no such file" in said.err


@pytest.fixture
def keep(tmp_path, tiny_model):
    """Keeps an adapter of the tiny model, as training does."""

    def put(name: str, model: Path = tiny_model, **chat) -> None:
        base = find_model(str(model))
        folder = tiny_adapter_folder(model, tmp_path / name, seed=1)
        origin = {"source": base.source, "revision": None, "digest": base.digest, **chat}
        Artifacts(open_store()).keep(name, folder, base=origin)

    return put


def test_a_job_that_serves_what_is_kept_passes_its_check(cli, keep):
    keep("faq")
    keep("関数")
    Artifacts(open_store()).promote("関数", "production")
    path = written(cli("new", "serve"))
    job = load(path)
    assert [(one.artifact, one.stage) for one in job.adapters] == [("faq", None), ("関数", "production")]
    checked = cli("check", path)
    assert checked.code == 0, checked.err
    assert [one.artifact for one in load(written(cli("new", "serve", "faq"))).adapters] == ["faq"]


def test_what_learned_to_be_asked_otherwise_is_served_so(cli, keep):
    keep("plain", chat_template="plain")
    keep("usual")
    job = load(written(cli("new", "serve", "plain", "usual")))
    assert job.model.chat_template == "plain"
    assert [(one.artifact, one.merged) for one in job.adapters] == [("plain", False), ("usual", True)]


def test_a_whole_model_is_served_by_itself(cli, tiny_model):
    kept = Artifacts(open_store())
    kept.keep("whole", tiny_model, base={"source": "x", "digest": "y"}, kind="model")
    path = written(cli("new", "serve", "whole"))
    assert load(path).model.source == "artifact:whole" and cli("check", path).code == 0


def test_where_nothing_is_kept_the_way_to_an_artifact_is_told(cli):
    said = cli("new", "serve")
    assert (said.code, said.out) == (2, "") and "holds no artifact yet" in said.err and "lmray new train" in said.err


def test_artifacts_of_two_models_are_two_jobs(cli, keep, wide_model):
    keep("faq")
    keep("other", wide_model)
    said = cli("new", "serve", "faq", "other")
    assert said.code == 2 and "lmray new serve other" in said.err
    said = cli("new", "serve")
    assert "left out   faq" in said.err and [one.artifact for one in load(written(said)).adapters] == ["other"]


def test_an_adapter_that_only_runs_merged_is_served_merged(cli, keep, monkeypatch):
    def refuse(*_):
        raise ArtifactError("adapter", "is no plain LoRA")

    keep("faq")
    monkeypatch.setattr("lmray.engines.native.read_adapter_folder", refuse)
    assert [one.merged for one in load(written(cli("new", "serve"))).adapters] == [True]


def test_a_port_that_is_taken_is_not_asked_for(cli, keep):
    keep("faq")
    with socket.socket() as taken:
        port = load(written(cli("new", "serve"))).http.port
        taken.bind(("127.0.0.1", port))
        taken.listen()
        assert load(written(cli("new", "serve"))).http.port != port


def test_the_next_command_names_the_file_that_was_written(tmp_path):
    """Not `job.yaml` after `lmray new serve > serve.yaml`: that one trains."""
    command = [
        sys.executable,
        "-c",
        "import sys; from lmray.cli.new import written_to; print(written_to(), file=sys.stderr)",
    ]
    with open(tmp_path / "serve.yaml", "w", encoding="utf-8") as file:
        told = subprocess.run(command, stdout=file, stderr=subprocess.PIPE, text=True, check=True, cwd=tmp_path)
    assert told.stderr == "serve.yaml\n"
    told = subprocess.run(command, capture_output=True, text=True, check=True)
    assert told.stderr == "None\n"
