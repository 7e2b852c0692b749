"""The sample rows in the format table of `docs/data.md`."""

import json
import re
from pathlib import Path

import pytest

from lmray.data.examples import read_examples
from lmray.data.spec import DataSource, DataSpec

PAGE = Path(__file__).resolve().parents[3] / "docs" / "data.md"
QUESTION = ({"role": "user", "content": "2 + 2?"},)
CHAT = {"prompt": QUESTION, "completion": "4"}
CALL = json.dumps({"name": "add", "arguments": {"a": 2, "b": 2}})
TOOL = {"type": "function", "function": {"name": "add", "parameters": {"type": "object"}}}
UNSET = dict.fromkeys(("text", "tools", "rejected", "label"))
EXPECTED = {
    "messages": ("messages", CHAT),
    "tool calling": ("messages with tools", CHAT | {"completion": CALL, "tools": (TOOL,)}),
    "prompt and completion": ("columns", CHAT),
    "ShareGPT": ("sharegpt", CHAT),
    "Alpaca": ("alpaca", CHAT | {"prompt": ({"role": "user", "content": "Add the numbers.\n2, 2"},)}),
    "Gemini": ("gemini", CHAT),
    "a gateway's log": ("gateway_log", CHAT),
    "LMFlow (a whole file)": ("lmflow", CHAT),
    "plain text": ("text", {"messages": (), "text": "Two and two make 4."}),
    "preference pair": ("preference", CHAT | {"rejected": (*QUESTION, {"role": "assistant", "content": "5"})}),
    "unpaired preference (KTO)": ("preference", CHAT | {"label": True}),
}
"""Table row -> the detected format, and the attributes of its example."""


def read_samples() -> dict[str, str]:
    section = PAGE.read_text(encoding="utf-8").partition("\n## Formats\n")[2]
    table = re.findall(r"(?:^\|.*\n)+", section, re.MULTILINE)[0]
    rows = (line.strip("| ").split(" | ") for line in table.splitlines()[2:])
    return {name: sample.strip("`") for name, sample in rows}


@pytest.mark.parametrize("name", {**EXPECTED, **read_samples()})
def test_documented_sample_is_detected_and_read(tmp_path, name):
    detected, attributes = EXPECTED[name]
    path = tmp_path / ("sample.json" if "whole file" in name else "sample.jsonl")
    path.write_text(read_samples()[name] + "\n", encoding="utf-8")
    dataset = read_examples(DataSpec(train=(DataSource(source=str(path)),)), preferences=detected == "preference")
    (example,) = dataset.train
    assert re.split("[,;]", dataset.formats[0].removeprefix(f"{path}: "))[0] == detected
    assert {key: getattr(example, key) for key in UNSET | attributes} == UNSET | attributes
