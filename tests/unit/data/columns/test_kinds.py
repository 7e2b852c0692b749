"""What a column is, by its cells."""

from __future__ import annotations

import pytest

from lmray.data.columns.kinds import Column


@pytest.mark.parametrize(
    ("kind", "cells"),
    [
        ("empty", [None, " ", []]),
        ("id", ["7", "8", "9"]),
        ("id", ["T-19", "T-4", "T-230"]),
        ("date", ["2024-03-01T09:30:00Z", "15/08/2016", "2024年3月1日 9時30分", "Mar 3, 2024"]),
        ("number", ["1,200", 3.5, "¥80"]),
        ("label", ["0", "1", "1", "0"]),
        ("label", ["P1", "P2", None, "P1", "P1"]),
        ("text", ["It is.", "It is not."] * 3),
        ("text", ["[urgent] no power", "May 3 people come"]),
        ("JSON", ['{"role": "nurse"}', {"role": "cook"}]),
        ("messages", ['{"role": "assistant", "content": "Hi."}']),
    ],
)
def test_cells_decide_whatever_the_name(kind, cells):
    assert Column("answer", cells).kind == kind
