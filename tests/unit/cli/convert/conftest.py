from __future__ import annotations

import json
from pathlib import Path

import pytest

from lmray.cli.convert.program import convert_file
from lmray.job import load
from lmray.testing.jobs import write_jsonl

TURNS = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}]
REGISTRY = {
    "faq": {"file_name": "faq.jsonl"},
    "corpus": {"file_name": "text.jsonl", "columns": {"prompt": "text"}},
    "photos": {"file_name": "photos.json", "formatting": "sharegpt", "columns": {"images": "images"}},
    "clips": {"file_name": "clips.json", "formatting": "sharegpt", "columns": {"videos": "videos"}},
}
V1_DATASETS = {
    "faq": "path: data/faq.jsonl, converter: alpaca",
    "half": "path: data/faq.jsonl, converter: alpaca, size: 3",
    "pairs": "path: data/pairs.jsonl, converter: pair",
    "native": "path: data/chats.jsonl",
    "lost": "path: data/lost.jsonl, converter: alpaca, size: 3",
    "typo": "path: data/faq.jsonl, converter: alpaca, wieght: 2",
}


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    """A working directory with data in several formats."""
    monkeypatch.chdir(tmp_path)
    (data := tmp_path / "data").mkdir()
    (data / "dataset_info.json").write_text(json.dumps(REGISTRY))
    rows = [{"instruction": f"say {n}", "input": "now" * (n % 2), "output": str(n)} for n in range(6)]
    write_jsonl(data / "faq.jsonl", rows)
    write_jsonl(data / "chats.jsonl", [{"messages": TURNS}])
    write_jsonl(data / "text.jsonl", [{"text": "a"}])
    write_jsonl(data / "strings.jsonl", [{"prompt": "a", "completion": "b"}])
    write_jsonl(data / "pairs.jsonl", [{"prompt": TURNS[:1], "chosen": TURNS[1:], "rejected": TURNS[1:]}])
    for name, entry in V1_DATASETS.items():
        (data / f"{name}.yaml").write_text(f"mine: {{source: local, {entry}}}")
    (data / "lmflow.json").write_text(json.dumps({"type": "conversation", "instances": [{"messages": TURNS}]}))


@pytest.fixture
def convert():
    """Converts a config's text, and loads the job file that results. Returns the job and the file's text."""

    def run(text: str, file: str = "config.yaml", **options):
        Path(file).write_text(text, encoding="utf-8")
        written = convert_file(file, **options).text
        Path("job.yaml").write_text(written, encoding="utf-8")
        return load("job.yaml"), written

    return run
