"""A refusal names what changed, and nothing else."""

from __future__ import annotations

from lmray.store.runs.changes import describe_fields, describe_rows
from lmray.store.upgrade.plans import read_source_rows


def test_only_the_source_with_other_rows_is_named():
    before = ["a.csv: columns; 24 rows, 8 held out", f"uploads/{'0' * 16}/b.csv: chat; 5 rows"]
    now = {f"uploads/{'1' * 16}/b.csv": 1200, "a.csv": 24}
    (change,) = describe_rows(read_source_rows({"formats": before}), now)  # as a plan of 0.5.0 has them
    assert all(fact in change for fact in ("`b.csv`", " 5 ", "1,200"))


def test_lists_are_described_by_what_they_gained_and_lost():
    def source(*choices: str, name: str = "a.csv") -> dict:
        return {"source": name, "mapping": {"choices": choices}}

    (change,) = describe_fields([source("card", "tax")], [source("card", "legal")], "data.train")
    assert change == "data.train.0.mapping.choices gained `legal` and lost `tax`"
    (change,) = describe_fields([source("card")], [source("card"), source("card", name="b.csv")])
    assert "b.csv" in change and "a.csv" not in change and "{" not in change


def test_long_url_is_redacted_before_it_is_shortened():
    (change,) = describe_fields("a.csv", f"https://example.com/{'x' * 90}?token={'S' * 60}")
    assert "SS" not in change
