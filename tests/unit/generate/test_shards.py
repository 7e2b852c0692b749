"""Shards on disk are complete or absent, whenever the writer is killed."""

from __future__ import annotations

import shutil

import pytest

from lmray.generate.shards import ShardRecord, ShardStore, busy_seconds
from tests.support.kills import Killed, file_operations


def row(index: int, error: str | None = None) -> dict:
    choices = [] if error else [{"index": 0, "text": f"答え{index}", "finish_reason": "stop"}]
    usage = {"prompt_tokens": 3, "completion_tokens": 2}
    return {"index": index, "id": None, "adapter": None, "choices": choices, "usage": usage, "error": error}


def shards(root, num_rows: int = 10) -> ShardStore:
    return ShardStore(root / "run", root / "answers", num_rows=num_rows, size=4, suffixes=("jsonl", "parquet"))


def write_shard(store: ShardStore, index: int) -> ShardRecord:
    store.record_attempt(index, max_failures=0)
    return store.write(index, [row(place) for place in store.rows(index)], began=1.0, ended=2.0)


def content(root) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in sorted((root / "answers").iterdir())}


def test_rows_are_split_in_order(tmp_path):
    store = shards(tmp_path)
    assert [store.rows(index) for index in range(len(store))] == [range(4), range(4, 8), range(8, 10)]
    assert len(shards(tmp_path, num_rows=8)) == 2


def test_kill_at_any_file_operation_leaves_a_shard_complete_or_unfinished(tmp_path):
    def run(root) -> None:
        store = shards(root)
        store.clean_up()
        for index in range(len(store)):
            if index not in store.find_finished():
                write_shard(store, index)

    run(tmp_path / "whole")
    operations = file_operations(tmp_path / "count", lambda: run(tmp_path / "count"))
    assert len(operations) > 20
    for at in range(1, len(operations) + 1):
        root = tmp_path / "cut"
        with pytest.raises(Killed):
            file_operations(root, lambda root=root: run(root), kill_at=at)
        run(root)
        assert content(root) == content(tmp_path / "whole"), operations[at - 1]
        assert len(shards(root).find_finished()) == 3
        shutil.rmtree(root)


def test_record_has_counts_and_round_trips(tmp_path):
    store = shards(tmp_path, num_rows=2)
    store.clean_up()
    record = store.write(0, [row(0), row(1, "the prompt is empty")], began=5.0, ended=7.5)
    assert (record.rows, record.errors, record.prompt_tokens, record.completion_tokens) == (2, 1, 6, 4)
    assert store.find_finished() == {0: record} and set(record.files) == {"part-000000.jsonl", "part-000000.parquet"}


@pytest.mark.parametrize("spoil", ["file", "gone", "record", "other"])
def test_shard_that_mismatches_its_record_is_unfinished(tmp_path, spoil):
    store = shards(tmp_path)
    store.clean_up()
    write_shard(store, 0)
    write_shard(store, 1)
    file, record = tmp_path / "answers" / "part-000001.parquet", tmp_path / "run" / "shards" / "000001.json"
    if spoil == "file":
        file.write_bytes(b"x" * file.stat().st_size)
    elif spoil == "gone":
        file.unlink()
    elif spoil == "record":
        record.write_text("{", encoding="utf-8")
    else:
        shutil.copy(tmp_path / "run" / "shards" / "000000.json", record)
    assert [*store.find_finished()] == [0]


def test_overlapping_shard_time_counts_once():
    def record(began: float, ended: float) -> ShardRecord:
        return ShardRecord(0, 1, 0, 1, 1, began, ended, {})

    spans = [record(0, 4), record(1, 2), record(3, 6), record(10, 11)]
    assert busy_seconds(spans) == busy_seconds(spans[::-1]) == 7.0
    assert busy_seconds([]) == 0.0


def test_an_edited_shard_is_kept_when_it_is_written_again(tmp_path):
    store = shards(tmp_path)
    write_shard(store, 0)
    (store.output_folder / "part-000000.jsonl").write_bytes(b"corrected")
    write_shard(store, 0)
    assert [path.read_bytes() for path in store.output_folder.glob("*.edited-*")] == [b"corrected"]
