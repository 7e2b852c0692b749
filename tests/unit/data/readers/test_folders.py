"""Folders as data platforms write them, on a disk and in a bucket."""

import json
import pickle
from pathlib import Path

import fsspec
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from lmray.data.base import DataRow
from lmray.data.cells.text import read_cell, read_optional_cell
from lmray.data.examples import read_examples
from lmray.data.prompts import read_prompts
from lmray.data.readers.blocks import parse_pieces
from lmray.data.readers.data_file import raise_error
from lmray.data.readers.sources import open_source
from lmray.data.spec import DataSource, DataSpec, PromptSource, PromptSpec
from lmray.errors import DataError

NAN = float("nan")


def encode(name: str, rows: list[dict]) -> bytes:
    if name.endswith((".json", ".jsonl")):
        return "".join(json.dumps(row) + "\n" for row in rows).encode()
    if name.endswith(".csv"):
        return pd.DataFrame(rows).to_csv(index=False).encode()
    table = pa.Table.from_pylist(rows)
    stream = pa.BufferOutputStream()
    if name.endswith(".arrow"):
        with pa.ipc.new_file(stream, table.schema) as writer:
            writer.write_table(table)
    else:
        pq.write_table(table, stream)
    return stream.getvalue().to_pybytes()


class Place:
    """A folder on a disk or in a bucket."""

    def __init__(self, root: str):
        self.root = root

    def write(self, name: str, content: list[dict] | bytes | None = None) -> None:
        """By default, one row whose text is the file's name."""
        content = [{"text": name}] if content is None else content
        with fsspec.open(f"{self.root}/{name}", "wb") as file:
            file.write(content if isinstance(content, bytes) else encode(name, content))

    def open(self, source: str, **options):
        return open_source(f"{self.root}/{source}", None, **options)

    def read(self, source: str, column: str = "text", **options) -> list:
        return [row.value[column] for row in self.open(source, **options).rows]


@pytest.fixture
def disk(tmp_path):
    return Place(str(tmp_path / "lake"))


@pytest.fixture(params=["disk", "bucket"])
def place(request, disk):
    yield disk if request.param == "disk" else Place("memory://lake")
    if request.param == "bucket":
        fsspec.filesystem("memory").rm("/lake", recursive=True)


@pytest.mark.parametrize("source", ["out.parquet", "out.parquet/", "out.parquet/**/*", "*/**/*.parquet"])
def test_leftovers_are_skipped_and_named(place, source):
    place.write("out.parquet/part-0.parquet")
    place.write("out.parquet/_temporary/0/part-1.parquet")
    place.write("out.parquet/.spark-staging-1/part-2.parquet")
    place.write("out.parquet/_SUCCESS", b"")
    assert place.read(source) == ["out.parquet/part-0.parquet"]
    (note,) = place.open(source).notes
    assert "_temporary/0/part-1.parquet" in note and "_SUCCESS" not in note


def test_a_name_with_an_underscore_is_read_if_the_source_spells_it(place):
    place.write("_raw/_a.jsonl")
    place.write("_raw/b.jsonl")
    assert place.read("_raw/_a.jsonl") == place.read("_raw/_*.jsonl") == ["_raw/_a.jsonl"]
    assert place.read("_raw") == place.read("_raw/*") == place.read("_r*/*") == ["_raw/b.jsonl"]
    for source in ("", "*/*"):
        with pytest.raises(DataError, match=r"no data files.*_raw/b\.jsonl"):
            place.open(source)


def test_a_glob_names_the_folders_that_it_does_not_read(place):
    place.write("a.parquet/part-0.parquet")
    with pytest.raises(DataError) as caught:
        place.open("*.parquet")
    assert f"`{place.root}/*.parquet/**/*`" in caught.value.hint
    assert place.read("*.parquet/**/*") == ["a.parquet/part-0.parquet"]

    place.write("b.parquet")
    (note,) = place.open("*.parquet").notes
    assert note.endswith("a.parquet")


def test_hives_files_need_no_suffix_and_other_formats_are_named(place):
    place.write("out/000000_0")
    place.write("out/part-1.orc", b"ORC")
    place.write("out/LICENSE", b"free")
    assert place.read("out") == ["out/000000_0"]
    (note,) = place.open("out").notes
    assert note.endswith("part-1.orc")

    place.write("out/000001_0", b"a\x01b\n")
    with pytest.raises(DataError, match="000001_0: unknown file type"):
        place.read("out")


def test_a_folder_is_read_by_split(place):
    place.write("out/split=train/part-0.jsonl")
    place.write("out/split=test/part-0.jsonl")
    assert place.read("out", "split", split="train") == ["train"]
    assert place.read("out", "split", split="validation") == ["test"]


@pytest.mark.parametrize("suffix", ["parquet", "arrow", "json", "csv"])
@pytest.mark.parametrize("source", ["out", "out/*", "out/**/*.{}", "out/_a=x/zip=00123", "out/_a=x/zip=00123/p.{}"])
def test_partition_folders_are_columns(place, source, suffix):
    place.write(f"out/_a=x/zip=00123/p.{suffix}", [{"text": "one"}, {"text": "two"}])
    opened = place.open(source.format(suffix))
    expected = [{"text": text, "_a": "x", "zip": "00123"} for text in ("one", "two")]
    assert [row.value for row in opened.rows] == expected

    pieces = pickle.loads(pickle.dumps(list(opened.pieces)))  # as Ray Data's workers get them
    assert [row.value for row in parse_pieces(pieces, raise_error)] == expected
    if not isinstance(pieces[0], DataRow):
        assert [row.value for row in pieces[0].select(1).parse(raise_error)] == expected[1:]


@pytest.mark.parametrize(
    "values",
    [
        {"a%2Fb%3Dc%20%C3%BC": "a/b=c ü", "C++": "C++", "C#": "C#", "50%": "50%", "5%de": "5%de", "": ""},
        {"__HIVE_DEFAULT_PARTITION__": None, "NULL": None, "false": "false"},
        {"NaN": None, "0.5": "0.5"},
        {"nan": "nan", "en": "en"},
    ],
)
def test_partition_values_are_unescaped_text_or_null(place, values):
    for name in values:
        place.write(f"out/my%20key={name}/part-0.jsonl", [{"text": name}])
    assert {row.value["text"]: row.value["my key"] for row in place.open("out").rows} == values


def test_what_pandas_partitions_comes_back(disk):
    rows = [{"text": str(number), "city": city} for number, city in enumerate(["New York", "a/b=c%20", "東京", None])]
    pd.DataFrame(rows).to_parquet(f"{disk.root}/out", partition_cols=["city"])
    assert sorted((row.value for row in disk.open("out").rows), key=lambda row: row["text"]) == rows


@pytest.mark.parametrize(
    ("cell", "name"), [(False, "false"), (1, "01"), (0.10000000149, "0.1"), ("2025-01-31T00:00", "2025-01-31 00%3A00")]
)
def test_a_file_keeps_its_own_value_of_a_partition_column(disk, cell, name):
    disk.write(f"out/label={name}/part-0.parquet", [{"label": cell}])
    assert disk.read("out", "label") == [cell]


def test_nan_in_a_csv_file_is_null_where_its_folder_says_so(disk):
    for score in ("1.5", "nan"):
        disk.write(f"out/score={score}/data_0.csv", [{"text": "a", "score": score}])
    assert disk.read("out", "score") == ["1.5", None]


def test_a_row_that_contradicts_its_folder_is_bad_if_the_column_is_read(disk):
    disk.write("out/label=false/part-0.parquet", [{"label": True}])
    with pytest.raises(DataError, match=r"part-0.parquet:1: column `label`.*True.*false"):
        disk.read("out")
    assert disk.read("out/label=false", "label") == [True]  # the user chose this folder, whatever its name

    disk.write("other/lang=en/a.jsonl", [{"lang": "English"}])
    assert disk.read("other", "lang") == ["English"]


def test_the_folder_of_a_source_fills_no_empty_cell(disk):
    disk.write("input=raw/a.jsonl", [{"input": ""}, {"input": None}])
    assert disk.read("input=raw/a.jsonl", "input") == ["", None]


def test_a_folder_far_above_the_source_is_no_partition(place):
    place.write("system=prod/project/a.jsonl")
    assert [list(row.value) for row in place.open("system=prod/project").rows] == [["text"]]


def test_a_renamed_partition_changes_the_rows_and_their_digest(disk):
    for label in ("false", "true"):
        disk.write(f"out/label={label}/part-0.parquet", [{"question": "q", "answer": label}])
    mapping = {"prompt": "question", "completion": "answer"}
    spec = DataSpec(train=(DataSource(source=f"{disk.root}/out", mapping=mapping),))
    before = read_examples(spec)
    assert [example.completion for example in before.train] == ["true"]

    Path(disk.root, "out/label=false").rename(Path(disk.root, "out/label=True"))
    after = read_examples(spec)
    assert len(after.train) == 2 and after.digest != before.digest


def test_batch_inference_reads_partition_columns(disk):
    disk.write("out/key=007/part-0.parquet", [{"prompt": "q"}])
    disk.write("out/_temporary/key=007/part-0.parquet", [{"prompt": "q"}])
    prompts = read_prompts(PromptSpec(sources=(PromptSource(source=f"{disk.root}/out"),), id="key"))
    assert [row.id for row in prompts] == ["007"] and "_temporary" in prompts.formats[0]


@pytest.mark.parametrize("source", ["", "t", "t/data", "t/data/a=1/part-0.parquet", "t/data/*/*", "**/*.parquet"])
@pytest.mark.parametrize(
    ("log", "kind"),
    [
        ("_delta_log/00000000000000000000.json", "Delta"),
        ("metadata/00001-5b1c.metadata.json", "Iceberg"),
        (".hoodie/hoodie.properties", "Hudi"),
        ("_spark_metadata/0", "streaming"),
    ],
)
def test_a_table_is_never_read_as_its_files(place, source, log, kind):
    place.write("t/data/a=1/part-0.parquet")
    place.write(f"t/{log}", b"{}")
    with pytest.raises(DataError, match=kind) as caught:
        place.open(source)
    assert "lake/t`" in caught.value.found and "t-rows" in caught.value.hint


def test_the_hint_names_icebergs_newest_version(disk):
    for version in (9, 10):
        disk.write(f"t/metadata/v{version}.metadata.json", b"{}")
    with pytest.raises(DataError, match=r"t/metadata/v10\.metadata\.json"):
        disk.open("t")


def test_a_link_into_a_table_is_refused(disk):
    disk.write("t/a=1/part-0.parquet")
    disk.write("t/_delta_log/0.json")
    Path(disk.root, "link").symlink_to("t/a=1")
    with pytest.raises(DataError, match="Delta"):
        disk.open("link")


def test_files_beside_a_table_are_read(place):
    place.write("t/_delta_log/0.json")
    place.write("t/own.jsonl")
    place.write("out/part-0.parquet")
    place.write("metadata/notes.json")
    assert place.read("t/own.jsonl") == ["t/own.jsonl"]
    assert place.read("out") == ["out/part-0.parquet"]


@pytest.mark.parametrize("commit", [None, {"added": [], "removed": []}, "overwrite"])
def test_files_that_databricks_has_not_committed_are_refused(place, commit):
    first, second = (f"part-00000-tid-{number}-c000.parquet" for number in (1, 2))
    place.write(f"out/{first}")
    place.write("out/_committed_1", json.dumps({"added": [first], "removed": []}).encode())
    assert place.read("out") == [f"out/{first}"]

    place.write(f"out/{second}")
    place.write("out/_started_2", b"")
    if commit is not None:
        content = {"added": [second], "removed": [first]} if commit == "overwrite" else commit
        place.write("out/_committed_2", json.dumps(content).encode())
    with pytest.raises(DataError, match=first if commit == "overwrite" else second):
        place.open("out")


@pytest.mark.parametrize("suffix", ["parquet", "arrow", "jsonl"])
def test_nan_is_read_as_null_is(disk, suffix):
    for name, missing in (("nan", NAN), ("null", None)):
        rows = [{"a": cell, "b": [cell], "c": [{"d": cell, "e": 1}]} for cell in (1.5, missing)]
        disk.write(f"{name}.{suffix}", rows)
    with_nan, with_null = ([row.value for row in disk.open(f"{name}.{suffix}").rows] for name in ("nan", "null"))
    assert with_nan == with_null and with_nan[1]["a"] is None


def test_nat_and_nan_in_other_types_are_null(tmp_path):
    columns = {
        "time": pa.array([pd.NaT.value], pa.int64()).cast(pa.timestamp("ns")),
        "half": pa.array([NAN], pa.float32()).cast(pa.float16()),
        "vector": pa.array([[1.0, NAN]], pa.list_(pa.float32(), 2)),
        "map": pa.array([[("a", NAN)]], pa.map_(pa.string(), pa.float32())),
    }
    pq.write_table(pa.table(columns), tmp_path / "a.parquet")
    (row,) = open_source(str(tmp_path / "a.parquet"), None).rows
    assert row.value == {"time": None, "half": None, "vector": [1.0, None], "map": [("a", None)]}


def test_a_nan_cell_is_no_text():
    row = DataRow("a:1", {"answer": NAN})
    assert read_optional_cell(row, "answer") == ""
    assert read_cell(row, "answer") == ""


def test_sparks_backslashes_get_a_hint(disk):
    disk.write("out/part-0.csv", b'prompt,completion\n"say \\"hi\\"",hi\n')
    with pytest.raises(DataError, match="escape="):
        disk.read("out")
