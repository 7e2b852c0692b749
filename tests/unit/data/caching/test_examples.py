"""The example cache: read once, written atomically, and loaded lazily."""

from __future__ import annotations

import datetime
import json
import tracemalloc
from dataclasses import replace

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from lmray.config import Document, decode
from lmray.config.places import cache_root
from lmray.data import examples
from lmray.data.base import DataRow, Example
from lmray.data.batching.batch import pack
from lmray.data.caching.examples import ExampleStore, ExampleStoreWriter
from lmray.data.examples import DatasetSplits, read_examples
from lmray.data.mappings.bfcl import Bfcl
from lmray.data.mappings.columns import Columns
from lmray.data.question import Question
from lmray.data.readers import sources
from lmray.data.readers.sources import OpenedSource, open_source
from lmray.data.spec import DataSpec
from lmray.data.tokenization import cache
from lmray.data.tokenization.cache import tokenize_cached
from lmray.data.tokenization.options import TokenizeOptions
from lmray.data.tokenization.tokenize import tokenize_all
from lmray.errors import CapacityError, DataError
from lmray.store.storage.files import sha256_json
from lmray.testing.jobs import tiny_rows, write_jsonl
from lmray.testing.tiny import tiny_tokenizer

RULES = TokenizeOptions(max_length=60)


def spec(path, *, weight: float = 1.0, **changes) -> DataSpec:
    return decode(DataSpec, Document("test", {"train": [{"source": str(path), "weight": weight}], **changes}))


@pytest.fixture
def rows_read(monkeypatch) -> list[str]:
    """The location of every row read from a file."""
    read, parse_pieces = [], sources.parse_pieces

    def record_rows(pieces, bad_row):
        for row in parse_pieces(pieces, bad_row):
            read.append(row.where)
            yield row

    monkeypatch.setattr(sources, "parse_pieces", record_rows)
    return read


def entries(kind: str) -> list[str]:
    folder = cache_root() / kind
    return [path.name for path in folder.iterdir() if path.is_dir()] if folder.is_dir() else []


def test_cached_examples_match_the_mapping(tiny_data):
    found = read_examples(spec(tiny_data)).train
    made = [Columns().to_example(row) for row in open_source(str(tiny_data), None).rows]
    assert list(found) == made and found[-1] == made[-1] and found[3:5] == made[3:5]
    assert [one.columns for one in found] == tiny_rows()


def test_source_is_read_again_only_if_it_changes(tiny_data, rows_read):
    first = read_examples(spec(tiny_data, eval={"split": 0.25}))
    again = read_examples(spec(tiny_data, eval={"split": 0.25}))
    assert len(rows_read) == 24
    assert (list(again.train), list(again.eval)) == (list(first.train), list(first.eval))
    assert (again.digest, again.formats) == (first.digest, first.formats)
    write_jsonl(tiny_data, tiny_rows(25))
    assert len(read_examples(spec(tiny_data)).train) == 25 and len(rows_read) == 24 + 25


@pytest.mark.parametrize("change", [{"weight": 2.0}, {"eval": {"split": 0.5}}, {"eval": {"split": 0.25, "seed": 1}}])
def test_split_and_weight_are_part_of_the_key(tiny_data, change):
    first = read_examples(spec(tiny_data, eval={"split": 0.25}))
    other = read_examples(spec(tiny_data, **{"eval": {"split": 0.25}, **change}))
    assert other.digest != first.digest and len(entries("examples")) == 2


def test_code_change_invalidates_the_cache(tiny_data, rows_read, monkeypatch):
    read_examples(spec(tiny_data))
    monkeypatch.setattr(examples, "code_digest", lambda: "other")
    read_examples(spec(tiny_data))
    assert len(rows_read) == 48


def test_files_joined_by_a_mapping_are_part_of_the_key(tmp_path):
    answers = tmp_path / "possible_answer"
    answers.mkdir()
    question = {"id": "1", "question": [[{"content": "?"}]], "function": [{"name": "f", "parameters": {}}]}
    path = write_jsonl(tmp_path / "q.json", [question])
    for value in (1, 2):
        write_jsonl(answers / "q.json", [{"id": "1", "ground_truth": [{"f": {"a": [value]}}]}])
        source = {"source": str(path), "mapping": "bfcl"}
        (one,) = read_examples(spec(path, train=[source])).train
        assert one.accepted == {"name": "f", "arguments": {"a": [value]}}


def test_mapping_must_declare_its_input_files(tmp_path, monkeypatch):
    monkeypatch.setattr(Bfcl, "list_input_files", lambda self, files: files)
    path = write_jsonl(tmp_path / "q.json", [{}])
    with pytest.raises(AssertionError, match="omit"):
        list(open_source(str(path), Bfcl()).rows)


def test_unreadable_file_is_reported(tiny_data, monkeypatch):
    def refused(path):
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(sources, "sha256_file", refused)
    with pytest.raises(DataError, match="cannot be read: Permission denied") as caught:
        read_examples(spec(tiny_data))
    assert caught.value.where == str(tiny_data)


def test_interrupted_read_leaves_no_usable_entry(tiny_data, monkeypatch):
    add, added = ExampleStoreWriter.add, []

    def killed(self, row, example):
        added.append(row)
        if len(added) == 10:
            raise KeyboardInterrupt
        add(self, row, example)

    with monkeypatch.context() as patched, pytest.raises(KeyboardInterrupt):
        patched.setattr(ExampleStoreWriter, "add", killed)
        read_examples(spec(tiny_data))
    assert entries("examples") == []
    assert len(read_examples(spec(tiny_data)).train) == 24


def test_malformed_row_leaves_no_entry(tmp_path):
    path = write_jsonl(tmp_path / "x.jsonl", [*tiny_rows(), {"prompt": "a"}])
    with pytest.raises(DataError):
        read_examples(spec(path))
    assert entries("examples") == []


def test_corrupt_entry_is_rebuilt(tiny_data, rows_read):
    whole = list(read_examples(spec(tiny_data)).train)
    (name,) = entries("examples")
    path = cache_root() / "examples" / name / "rows.jsonl"
    path.write_bytes(path.read_bytes()[:-10])
    assert list(read_examples(spec(tiny_data)).train) == whole and len(rows_read) == 48


def test_unwritable_cache_is_reported(tiny_data, tmp_path, monkeypatch):
    (tmp_path / "file").write_text("")
    monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / "file"))
    with pytest.raises(CapacityError, match="cannot write"):
        read_examples(spec(tiny_data))


def test_non_json_columns_are_stored_as_strings(tmp_path):
    rows = [{"prompt": "a", "completion": "b", "day": datetime.date(2024, 2, 1)}]
    pq.write_table(pa.Table.from_pylist(rows), tmp_path / "x.parquet")
    (one,) = read_examples(spec(tmp_path / "x.parquet")).train
    assert one.columns["day"] == "2024-02-01"


def test_lone_surrogate_in_a_column_is_preserved(tmp_path):
    path = tmp_path / "x.jsonl"
    path.write_text('{"prompt": "a", "completion": "b", "more": "\\ud83d"}\n', encoding="utf-8")
    (one,) = read_examples(spec(path, eval=None)).train
    assert one.columns["more"] == "\ud83d"


@pytest.mark.parametrize("weight", [0.5, 1.0, 2.5])
def test_repeated_examples_are_tokenized_once(tmp_path, weight):
    rows = [*tiny_rows(9), {"prompt": "q" * 99, "completion": "long"}, {"text": "a document " * 20}]
    path = write_jsonl(tmp_path / "x.jsonl", rows[:-1])
    document = write_jsonl(tmp_path / "y.jsonl", rows[-1:])
    train = [{"source": str(path), "weight": weight}, {"source": str(document), "weight": 2.0}]
    found = read_examples(spec(path, train=train)).train
    data, slow = (
        tokenize_cached(tiny_tokenizer(), found, RULES),
        tokenize_all(tiny_tokenizer(), list(found), max_length=60, over_long="drop"),
    )
    assert list(data.examples) == list(slow.examples) and data.num_dropped == slow.num_dropped
    assert [one.where for one in data.examples] == [one.where for one in slow.examples]
    assert data.examples.lengths.tolist() == [len(one) for one in slow.examples]
    assert data.examples.supervised.tolist() == [one.num_supervised for one in slow.examples]
    kept = {(one.where, one.input_ids.tobytes()) for one in slow.examples}
    assert sum(map(len, data.examples.shards)) == len(kept)


@pytest.mark.parametrize("changes", [{}, {"weight": 0.4}, {"weight": 2.5, "eval": {"split": 0.3}}], ids=str)
def test_digest_matches_the_reloaded_examples(tmp_path, changes):
    rows = [
        {"messages": [{"role": "user", "content": f'"{n}"\n赤'}, {"role": "assistant", "content": n * "a"}]}
        for n in range(9)
    ]
    found = read_examples(spec(write_jsonl(tmp_path / "x.jsonl", rows), **changes))
    assert found.digest == DatasetSplits(list(found.train), list(found.eval), ()).digest
    assert found.digest == sha256_json([[[*one.messages, None] for one in part] for part in (found.train, found.eval)])


def generated(count: int, words: int):
    """A source of `count` rows that retains none of them."""
    rows = (
        DataRow(f"made:{number}", {"prompt": f"{number} " + "x " * words, "completion": "y " * words})
        for number in range(1, count + 1)
    )
    return OpenedSource(rows, Columns(), (count, words))


def peak_bytes(count: int, monkeypatch) -> int:
    """Peak Python and numpy memory from reading rows to packed sequences."""
    monkeypatch.setattr(examples, "open_source", lambda source, mapping, **options: generated(count, 250))
    tracemalloc.start()
    try:
        found = read_examples(spec("made", weight=1.5, eval={"split": 0.1, "by_content": False}))
        train, held = (
            tokenize_cached(tiny_tokenizer(), part, TokenizeOptions(2000)) for part in (found.train, found.eval)
        )
        rows = [pack(part.examples, max_length=2000) for part in (train, held)]
        assert sum(map(len, (train.examples, held.examples))) == count // 10 + round(count * 0.9 * 1.5)
        assert sum(int(one.supervised.sum()) for one in rows) > count * 500
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_memory_does_not_grow_with_the_data(monkeypatch):
    monkeypatch.setattr("lmray.data.tokenization.tokenize.CHUNK_EXAMPLES", 20)
    monkeypatch.setattr(cache, "SHARD_TOKENS", 20_000)
    peak_bytes(1000, monkeypatch)  # warm-up; some allocations happen only in a second call
    peak_bytes(200, monkeypatch)
    few, many = (peak_bytes(count, monkeypatch) for count in (200, 1000))
    text = 800 * 1000  # extra bytes of text; the tokens take eight times as many
    assert many - few < text * 0.3


def test_store_preserves_insertion_order(tmp_path):
    with ExampleStoreWriter(tmp_path) as maker:
        for mapping, column in ((Columns(), "a"), (Columns(completion="prompt"), "b")):
            maker.begin_source(mapping)
            row = DataRow(f"{column}:1", {"prompt": column, "completion": "赤"})
            maker.add(row, mapping.to_example(row))
        facts = maker.finish()
    pool = ExampleStore(tmp_path, facts)
    assert [pool[index].completion for index in range(2)] == ["赤", "b"]
    assert [pool[index].where for index in range(2)] == ["a:1", "b:1"]


def test_row_is_mapped_once_however_often_it_is_read(tiny_data, monkeypatch):
    found = read_examples(spec(tiny_data)).train
    monkeypatch.delattr(Columns, "to_example")
    assert [example.completion for example in found] == [row["completion"] for row in tiny_rows()]


TURNS = ({"role": "user", "content": "q"}, {"role": "assistant", "content": "a"})


@pytest.mark.parametrize(
    "values",
    [
        {"accepted": {"name": ["a", "b"]}, "tools": ({"type": "function", "function": {"name": "f"}},)},
        {"messages": (), "text": "plain", "assistant_only_loss": False},
        {"rejected": TURNS[:1], "label": False},
        {"negatives": ("n",), "relevance": 0.0, "is_class": True, "other_documents": (("d", 0.5),)},
        {"question": Question("Which?", ("a", True), ("first", "second"), list_choices=False)},
    ],
)
def test_store_keeps_every_field_of_an_example_also_from_a_shard(tmp_path, values):
    row = DataRow("a:1", {"prompt": "q"})
    example = Example(**{"messages": TURNS, "where": row.where, "columns": row.value, **values})
    (tmp_path / "shard").mkdir()
    with ExampleStoreWriter(tmp_path) as writer, ExampleStoreWriter(tmp_path / "shard") as shard:
        writer.begin_source(Columns())
        shard.add(row, example)
        writer.extend(shard.export())
        metadata = json.loads(json.dumps(writer.finish()))
    assert ExampleStore(tmp_path, metadata)[0] == example


def test_example_of_a_plugin_keeps_values_that_json_would_change(tmp_path, monkeypatch):
    class WithSet(Columns):
        def to_example(self, row):
            return replace(super().to_example(row), columns={"gold": {1, 2}}, accepted={1: ("a", "b")})

    monkeypatch.setattr("lmray.data.caching.examples._load_mapping", lambda values: WithSet())
    row = DataRow("a:1", {"prompt": "q", "completion": "a"})
    with ExampleStoreWriter(tmp_path) as writer:
        writer.begin_source(WithSet())
        writer.add(row, WithSet().to_example(row))
        metadata = writer.finish()
    assert ExampleStore(tmp_path, metadata)[0] == WithSet().to_example(row)
