"""Values written into a job file are read back unchanged, whatever their characters."""

from __future__ import annotations

from string import Template

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from lmray.config import read_document
from lmray.config.writer import to_inline_yaml, to_yaml

TEXTS = st.text(st.characters(exclude_categories=["Cs"]))
ODD = ["", "1e5", "2024", "0x1f", "on", "null", "~", "a: b", "a #b", "- a", "{a}", "a, b", "'", '"', "a\nname: b", "$x"]
ODD += [
    "\u2028",
    "\x85",
    "\x00",
    "\ufeff",
    " a ",
    "*.csv",
    "&a",
    "!!int 3",
    "? a",
    "%TAG",
    "---",
    "...",
    "桜.csv",
    "\U0001f600",
]


def read(tmp_path, text: str):
    path = tmp_path / "job.yaml"
    path.write_text(text, encoding="utf-8")
    return read_document(path).tree


@pytest.mark.parametrize("value", ODD)
def test_any_string_round_trips(tmp_path, value):
    template = "kind: train\nname: $value  # of $value\ndata:\n  - {a: $value, b: [$value]}\n  - more: $mapping\n"
    mapping = to_inline_yaml({value: value})
    tree = read(tmp_path, Template(template).substitute(value=to_inline_yaml(value), mapping=mapping))
    assert tree == {"kind": "train", "name": value, "data": [{"a": value, "b": [value]}, {"more": {value: value}}]}


@given(
    value=st.recursive(
        TEXTS | st.integers() | st.booleans() | st.none() | st.floats(allow_nan=False, allow_infinity=False),
        lambda inner: st.lists(inner) | st.dictionaries(TEXTS, inner),
    )
)
def test_any_value_round_trips(tmp_path_factory, value):
    folder = tmp_path_factory.mktemp("any")
    assert "\n" not in to_inline_yaml(value)
    assert read(folder, f"value: {to_inline_yaml(value)}\n") == {"value": value}


def test_a_whole_file_means_the_same_to_both_readers(tmp_path):
    tree = {"texts": ["12e3", "1e-4", "-.5", "010", "08", "no", "2024-01-02"], "numbers": [12e3, 1e-4, 1e-9, 8]}
    path = tmp_path / "job.yaml"
    path.write_text(to_yaml(tree))
    assert read_document(path).tree == yaml.safe_load(path.read_text()) == tree
