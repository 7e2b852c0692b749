"""Unreadable rows are reported together, or skipped."""

import json

import pytest

from lmray.config import Document, decode
from lmray.data.bad_rows import MAX_LISTED
from lmray.data.examples import read_examples
from lmray.data.spec import DataSpec
from lmray.errors import DataError

GOOD = {"conversations": [{"from": "human", "value": "a"}, {"from": "gpt", "value": "b"}]}
LINES = [json.dumps(GOOD)] * 60


def spec(path, lines, **changes) -> DataSpec:
    path.write_text("\n".join(lines), encoding="utf-8")
    return decode(DataSpec, Document("test", {"train": [{"source": str(path)}], **changes}))


def with_bad(places: dict[int, str]) -> list[str]:
    return [places.get(number, line) for number, line in enumerate(LINES, start=1)]


BAD = {
    1: '{"conversations": "x"}',
    3: "{",
    4: "[1]",
    30: '{"conversations": []}',
    31: '{"prompt": "a", "completion": "b"}',
}


def test_all_bad_rows_are_reported_together(tmp_path):
    path = tmp_path / "x.jsonl"
    with pytest.raises(DataError) as caught:
        read_examples(spec(path, with_bad(BAD)))
    text = str(caught.value).splitlines()
    assert text[0] == "data: 5 of 60 rows cannot be read"
    numbered = [line for line in text if line.startswith("  ") and line[2].isdigit()]
    assert [line.split(": ")[0] for line in numbered] == [f"  {n}. {path}:{row}" for n, row in enumerate(BAD, start=1)]
    assert text[-1].startswith("  hint: ") and "`data.bad_rows=skip`" in text[-1]


def test_only_the_first_bad_rows_are_listed(tmp_path):
    bad = dict.fromkeys(range(10, 60), '{"conversations": []}')
    with pytest.raises(DataError) as caught:
        read_examples(spec(tmp_path / "x.jsonl", with_bad(bad)))
    text = str(caught.value)
    assert text.count("an empty list") == MAX_LISTED and "and 30 more" in text and text.count("allowed:") == 1


def test_single_bad_row_keeps_its_own_error(tmp_path):
    with pytest.raises(DataError) as caught:
        read_examples(spec(tmp_path / "x.jsonl", with_bad({7: "{"})))
    assert caught.value.where == f"{tmp_path / 'x.jsonl'}:7" and "data.bad_rows=skip" in str(caught.value)


def test_unreadable_file_fails_early(tmp_path):
    with pytest.raises(DataError) as caught:
        read_examples(spec(tmp_path / "x.jsonl", ['{"conversations": []}'] * 1000))
    assert str(caught.value).startswith("data: no row can be read") and "more" not in str(caught.value)


def test_a_missing_column_is_named_once_and_skipping_is_not_suggested(tmp_path):
    path = tmp_path / "x.csv"
    path.write_text("ticket,team\n" + "down,network\n" * 40, encoding="utf-8")
    source = {"source": str(path), "mapping": {"prompt": "ticket", "completion": "queue"}}
    with pytest.raises(DataError) as caught:
        read_examples(decode(DataSpec, Document("test", {"train": [source]})))
    text = str(caught.value)
    assert text.count(f"{path}:") == 1 and "`queue`" in text and "bad_rows" not in text


def test_skip_policy_drops_counts_and_lists_bad_rows(tmp_path):
    found = read_examples(spec(tmp_path / "x.jsonl", with_bad(BAD), bad_rows="skip", eval={"split": 0.2}))
    assert len(found.train) + len(found.eval) == 55
    assert found.skipped_rows is not None and found.skipped_rows.count == 5
    assert [line.split(": ")[0] for line in found.skipped_rows.named] == [
        f"{tmp_path / 'x.jsonl'}:{row}" for row in BAD
    ]
    assert "5 unreadable" in found.formats[0]
    with pytest.raises(DataError, match="no row can be read"):
        read_examples(spec(tmp_path / "x.jsonl", ['{"a', "["], bad_rows="skip"))


def test_skip_policy_has_no_effect_on_clean_data(tmp_path):
    skipping, strict = (spec(tmp_path / "x.jsonl", LINES, bad_rows=how) for how in ("skip", "error"))
    assert read_examples(skipping).digest == read_examples(strict).digest
    assert read_examples(skipping).skipped_rows is None
