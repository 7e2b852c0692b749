"""Format detection for sources without a mapping."""

import pytest

from lmray.config import Document, decode
from lmray.data.base import DataRow
from lmray.data.examples import read_examples
from lmray.data.mappings.alpaca import Alpaca
from lmray.data.mappings.columns import Columns
from lmray.data.mappings.gemini import Gemini
from lmray.data.mappings.messages import Messages
from lmray.data.mappings.preference import Preference
from lmray.data.mappings.sharegpt import Sharegpt
from lmray.data.mappings.text import Text
from lmray.data.sources.detect import detect, find_format
from lmray.data.spec import DataSpec
from lmray.errors import DataError
from lmray.testing.jobs import write_jsonl

MESSAGES = {"messages": [{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}]}
SHARED = [{"from": "human", "value": "a"}, {"from": "gpt", "value": "b"}]
ALPACA = {"instruction": "a", "input": "", "output": "b"}
COLUMNS = {"prompt": "a", "completion": "b"}


def spec(path, **source) -> DataSpec:
    return decode(DataSpec, Document("test", {"train": [{"source": str(path), **source}]}))


@pytest.mark.parametrize(
    ("value", "mapping", "also"),
    [
        (MESSAGES, Messages(), ()),
        (MESSAGES | {"text": "rendered"}, Messages(), ("text",)),
        ({"conversations": SHARED}, Sharegpt(), ()),
        ({"messages": SHARED}, Sharegpt(conversations="messages"), ()),
        ({"conversations": MESSAGES["messages"]}, Messages(column="conversations"), ()),
        (
            {"conversations": SHARED[:1], "chosen": SHARED[1], "rejected": SHARED[1]},
            Preference(prompt="conversations", system="system"),
            (),
        ),
        ({"prompt": "a", "chosen": "b", "rejected": "c"}, Preference(system="system"), ()),
        (
            {"instruction": "a", "chosen": "b", "rejected": "c"},
            Preference(prompt="instruction", input="input", system="system"),
            (),
        ),
        (COLUMNS | {"label": True}, Preference(system="system"), ("columns",)),
        (COLUMNS | {"label": "true"}, Preference(system="system"), ("columns",)),
    ],
)
def test_most_specific_format_wins(value, mapping, also):
    reading = detect([DataRow("f:1", value)] * 3)
    assert (reading.mapping, reading.alternatives) == (mapping, also)


@pytest.mark.parametrize(
    ("value", "name"),
    [
        (ALPACA, "alpaca"),
        ({"instruction": "a", "output": ""}, "alpaca"),
        (COLUMNS, "columns"),
        (COLUMNS | {"label": 3}, "columns"),
        (COLUMNS | {"messages": None, "label": None}, "columns"),
        ({"text": "a"}, "text"),
        ({"type": "text_only", "text": "a"}, "lmflow"),
        ({"type": "float_only", "text": "a"}, "lmflow"),
        ({"type": "news", "text": "a"}, "text"),
    ],
)
def test_detected_format_names(value, name):
    assert detect([DataRow("f:1", value)]).mapping.name == name


@pytest.mark.parametrize(
    ("value", "mapping"),
    [
        ({"Prompt": "a", "COMPLETION": "b", "Id": 1}, Columns(prompt="Prompt", completion="COMPLETION")),
        ({"Prompt": "a", "prompt": "b", "completion": "c"}, Columns()),
        ({"Instruction": "a", "Output": "b"}, Alpaca(instruction="Instruction", output="Output")),
        ({"Text": "a"}, Text(column="Text")),
        ({"contents": [{"role": "user", "parts": [{"text": "a"}]}]}, Gemini()),
    ],
)
def test_column_names_are_case_insensitive(value, mapping):
    assert detect([DataRow("f:1", value)]).mapping == mapping


def test_first_readable_row_decides():
    rows = [
        DataRow("f:1", {"id": 1}),
        DataRow("f:2", {"conversations": "x"}),
        DataRow("f:3", {"conversations": SHARED}),
    ]
    assert find_format(rows).mapping == Sharegpt()


def test_pretokenized_rows_are_rejected():
    with pytest.raises(DataError, match="holds token ids") as caught:
        detect([DataRow("f:1", {"input_ids": [1], "labels": [1]})])
    assert "tokenizer.decode" in str(caught.value)


def test_alternative_is_listed_only_if_it_fits_all_rows():
    rows = [DataRow("f:1", MESSAGES | {"text": "a"}), DataRow("f:2", MESSAGES)]
    assert detect(rows).alternatives == ()


def test_unknown_columns_suggest_the_nearest_names():
    with pytest.raises(DataError, match="columns instrution, output") as caught:
        detect([DataRow("f:1", {"instrution": "a", "output": "b"})])
    assert "column `instrution`: did you mean `instruction`?" in str(caught.value)
    with pytest.raises(DataError, match="columns none"):
        detect([DataRow("f:1", {})])


@pytest.mark.parametrize("place", [2, 20, 21, 300])
def test_row_in_another_format_is_reported_at_any_position(tmp_path, place):
    rows = [MESSAGES] * (place - 1) + [ALPACA] + [MESSAGES] * 3
    path = write_jsonl(tmp_path / "x.jsonl", rows)
    with pytest.raises(DataError, match="in the format `alpaca`, the rows before it in `messages`") as caught:
        read_examples(spec(path))
    assert caught.value.where == f"{path}:{place}"


@pytest.mark.parametrize("place", [1, 2, 20, 21, 300])
def test_bad_row_is_reported_at_any_position(tmp_path, place):
    rows = [COLUMNS] * (place - 1) + [COLUMNS | {"prompt": True}] + [COLUMNS] * 3
    path = write_jsonl(tmp_path / "x.jsonl", rows)
    with pytest.raises(DataError, match="holds a bool") as caught:
        read_examples(spec(path))
    assert caught.value.where == f"{path}:{place}: column `prompt`"


def test_file_in_another_format_in_a_folder_is_reported(tmp_path):
    write_jsonl(tmp_path / "a.jsonl", [MESSAGES] * 30)
    other = write_jsonl(tmp_path / "b.jsonl", [COLUMNS])
    with pytest.raises(DataError, match="format `columns`") as caught:
        read_examples(spec(tmp_path))
    assert caught.value.where == f"{other}:1"


def test_explicit_mapping_skips_detection(tmp_path):
    path = write_jsonl(tmp_path / "x.jsonl", [MESSAGES | COLUMNS, ALPACA | COLUMNS])
    assert len(read_examples(spec(path, mapping="columns")).train) == 2


def test_plan_shows_the_detected_format(tmp_path):
    call = {"role": "assistant", "content": "", "tool_calls": [{"name": "f", "arguments": {}}]}
    rows = [MESSAGES | {"text": "t"}, {"messages": [MESSAGES["messages"][0], call], "text": "t"}]
    path = write_jsonl(tmp_path / "x.jsonl", rows)
    (line,) = read_examples(spec(path)).formats
    assert line == f"{path}: messages with tools, could also be read as text; 2 rows, 2 per epoch"


def test_sft_on_preferences_needs_use_chosen(tmp_path):
    rows = [{"prompt": "a", "chosen": "b", "rejected": "c"}] * 2
    path = write_jsonl(tmp_path / "x.jsonl", rows)
    with pytest.raises(DataError, match="is a preference") as caught:
        read_examples(spec(path))
    assert caught.value.where == f"{path}:1" and "use: chosen" in str(caught.value)
    chosen = read_examples(spec(path, mapping={"name": "preference", "use": "chosen"}))
    assert [turn["content"] for turn in chosen.train[0].messages] == ["a", "b"]
    pairs = read_examples(spec(path), preferences=True)
    assert pairs.train[0].rejected is not None
    assert pairs.digest != chosen.digest


def test_sft_skips_false_labels(tmp_path):
    path = write_jsonl(tmp_path / "x.jsonl", [COLUMNS | {"label": False}, COLUMNS | {"label": True}])
    with pytest.raises(DataError, match="is a preference"):
        read_examples(spec(path))
    chosen = read_examples(spec(path, mapping={"name": "preference", "use": "chosen"}))
    assert [one.where for one in chosen.train] == [f"{path}:2"]


def test_blank_text_is_skipped_and_counted(tmp_path):
    path = write_jsonl(tmp_path / "x.jsonl", [{"text": " "}, {"text": "a"}, {"text": ""}])
    examples = read_examples(spec(path))
    assert [one.text for one in examples.train] == ["a"]
    assert examples.formats == (f"{path}: text; 1 rows, 2 more skipped by the mapping, 1 per epoch",)
    blank = write_jsonl(tmp_path / "blank.jsonl", [{"text": " "}])
    with pytest.raises(DataError, match="no row that the mapping `text` accepts"):
        read_examples(spec(blank))


@pytest.mark.parametrize(
    ("row", "method"), [({"query": "a", "positive": "b"}, "embed"), (COLUMNS | {"label": True}, "kto")]
)
def test_rows_for_another_method_name_that_method(tmp_path, row, method):
    with pytest.raises(DataError, match=f"`method: {method}`"):
        read_examples(spec(write_jsonl(tmp_path / "rows.jsonl", [row] * 3)))
