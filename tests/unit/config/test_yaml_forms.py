"""Tabs and merge keys in job files, and the limits on their size."""

from __future__ import annotations

import pytest

from lmray.config.reader import parse_value, read_document
from lmray.errors import ConfigError

BOMB = "a0: &a0 [x, x]\n" + "".join(f"a{at}: &a{at} [{', '.join([f'*a{at - 1}'] * 9)}]\n" for at in range(1, 12))


@pytest.fixture
def read(tmp_path):
    def tree(text):
        (tmp_path / "job.yaml").write_text(text, encoding="utf-8")
        return read_document(tmp_path / "job.yaml").tree

    return tree


def test_tabs_separate_and_stay_inside_values(read):
    text = 'a:\t1\t# one\n\t\nb: [x,\ty]\t\nc: "x\ty"\nd: |\n  x\ty\n'
    assert read(text) == {"a": 1, "b": ["x", "y"], "c": "x\ty", "d": "x\ty\n"}


def test_own_keys_win_over_merged_ones_and_earlier_over_later(read):
    tree = read('a: &a {x: 1, y: 1}\nb: &b {y: 2, z: 2}\nc: {x: 3, <<: [*a, *b]}\nd: {"<<": 1}\n')
    assert tree["c"] == {"x": 3, "y": 1, "z": 2} and tree["d"] == {"<<": 1}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a:\n\tb: 1\n", r"job.yaml:2: malformed YAML"),
        (BOMB, r"job.yaml:\d+: has too many values"),
        ("a: " + "[" * 100 + "]" * 100, r"job.yaml:1: .*nested too deeply"),
        ("a: &a {<<: *a}", "contains itself"),
        ("a: {<<: 1}", "`<<`.*mapping"),
        ("[a]: 1", "a key is a list"),
        ("a: !!bool maybe", "does not fit its tag"),
        ("#" * 2**21, "too large for a job file"),
    ],
    ids=range(8),
)
def test_what_is_beyond_a_limit_is_refused(read, text, message):
    with pytest.raises(ConfigError, match=message):
        read(text)


def test_an_override_has_the_same_limits():
    with pytest.raises(ConfigError, match="too many values"):
        parse_value(BOMB, "override")
