"""Data prepared in shards is that of one process, byte for byte; `lmray check` samples it."""

from __future__ import annotations

import gzip
import json
import pickle
from contextlib import nullcontext

import PIL.Image
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from lmray.config import Document, decode
from lmray.data.batching.preference_pairs import ChosenRejected
from lmray.data.caching import parallel
from lmray.data.examples import read_examples
from lmray.data.images import files as image_files
from lmray.data.provenance import make_provenance
from lmray.data.sources import sampling
from lmray.data.spec import DataSpec
from lmray.data.tokenization.cache import tokenize_cached
from lmray.data.tokenization.options import TokenizeOptions
from lmray.errors import LmrayError
from lmray.testing.jobs import tiny_job, write_jsonl
from lmray.testing.tiny import tiny_tokenizer
from lmray.train.planning.plan import make_plan

SPLIT = {"eval": {"split": 0.1}, "bad_rows": "skip"}


@pytest.fixture(autouse=True)
def _small_shards(monkeypatch):
    for name, value in {"SHARD_ROWS": 20, "IMAGE_SHARD_ROWS": 20, "MAX_SMALL_SHARDS": 2}.items():
        monkeypatch.setattr(parallel, name, value)
    monkeypatch.setattr("lmray.data.readers.json_files.BLOCK_LINES", 10)
    monkeypatch.setattr("lmray.data.readers.files.BATCH_ROWS", 10)


class Pool:
    """Copies what it gets, like another process; is killed after `limit` shards."""

    def __init__(self, limit: int | None = None):
        self.limit, self.results = limit, []

    def __call__(self, function, shards):
        function = pickle.loads(pickle.dumps(function))
        for shard in shards:
            if len(self.results) == self.limit:
                raise KeyboardInterrupt
            self.results.append(function(pickle.loads(pickle.dumps(shard))))
            yield self.results[-1]


def make_rows(count: int = 120) -> list[dict]:
    return [{"prompt": f"q{n % 50}", "completion": "a" * (n % 37), "topic": str(n % 11)} for n in range(count)]


def write_faulty(path):
    rows = make_rows()
    rows[70] |= {"late": "column"}
    rows[90] |= {"provenance": make_provenance([1])}
    lines = [json.dumps(row) for row in rows]
    for number in range(3, 120, 4):
        lines[number] = ("{", '{"prompt": "only"}', "")[number % 3]
    path.write_text("\n".join(lines), encoding="utf-8")
    return path


def prepare(cache, data, pool=None, **options):
    """The digests of the cache's files and its manifests, or the error."""
    spec = decode(DataSpec, Document("test", data))
    with pytest.MonkeyPatch.context() as patch, parallel.use_pool(pool and (lambda: nullcontext(pool))):
        patch.setenv("LMRAY_CACHE", str(cache))
        try:
            train = read_examples(spec, **options).train
            if not options.get("takes_images"):
                train = ChosenRejected(train) if options.get("preferences") else train
                tokenize_cached(tiny_tokenizer(), train, TokenizeOptions(50, spec.over_long))
        except LmrayError as error:
            return str(error)
    assert not list(cache.glob("*/*.shards"))
    return {path.parent.name: path.read_text(encoding="utf-8") for path in cache.glob("*/*/manifest.json")}


def test_shards_give_the_cache_and_the_errors_of_one_process(tmp_path):
    faulty = str(write_faulty(tmp_path / "x.jsonl"))
    pq.write_table(pa.Table.from_pylist(make_rows()), tmp_path / "x.parquet")
    (tmp_path / "x.json").write_text(json.dumps([*make_rows(), 1, *make_rows(9)]), encoding="utf-8")
    (tmp_path / "cut.jsonl.gz").write_bytes(gzip.compress((tmp_path / "x.jsonl").read_bytes())[:-30])
    ungrouped = write_jsonl(tmp_path / "by.jsonl", [*make_rows(), {"prompt": "a", "completion": "b"}])
    unusable = write_jsonl(tmp_path / "no.jsonl", [{"prompt": "a", "completion": ""}] * 120 + [{"prompt": "b"}])
    others = [{"source": str(tmp_path / "x.parquet"), "weight": 1.5}, {"source": str(tmp_path / "x.json")}]
    cases = {
        "skipped rows": ({"train": [{"source": faulty}], **SPLIT}, dict),
        "formats": ({"train": [*others, {"source": faulty, "max_rows": 70}], **SPLIT}, dict),
        "by label": ({"train": others[:1], "eval": {"split": 0.1, "stratify": True}}, dict),
        "bad rows": ({"train": [{"source": faulty}]}, str),
        "no good row": ({"train": [{"source": faulty}, {"source": str(unusable)}], **SPLIT}, str),
        "too long": ({"train": others[:1], "over_long": "error"}, str),
        "cut file": ({"train": [*others, {"source": str(tmp_path / "cut.jsonl.gz")}], **SPLIT}, str),
        "no group": ({"train": str(ungrouped), "eval": {"split": 0.1, "by": "topic", "by_content": False}}, str),
    }
    for name, (data, kind) in cases.items():
        pool, expected = Pool(), prepare(tmp_path / f"{name} 1", data)
        assert prepare(tmp_path / f"{name} 2", data, pool) == expected, name
        assert isinstance(expected, kind) and any(pool.results), name


def test_shards_keep_class_names_and_the_filter(tmp_path):
    for name, names in (("a", ["no", "yes"]), ("b", ["yes", "no"])):
        features = {"info": {"features": {"completion": {"_type": "ClassLabel", "names": names}}}}
        table = pa.Table.from_pylist([{"prompt": names[n % 2], "completion": n % 2, "n": n} for n in range(60)])
        pq.write_table(
            table.replace_schema_metadata({"huggingface": json.dumps(features)}), tmp_path / f"{name}.parquet"
        )

    for conditions, count in ((None, 120), ({"n": {"min": 10}}, 100)):
        spec = DataSpec.model_validate({"train": [{"source": str(tmp_path / "*.parquet"), "filter": conditions}]})
        pool = Pool()
        with parallel.use_pool(lambda pool=pool: nullcontext(pool)):
            train = read_examples(spec).train
        assert len(train) == count and any(pool.results)
        assert all(example.completion == example.messages[0]["content"] for example in train)


def test_logged_conversations_grow_across_shards(tmp_path):
    def log(topic: int, length: int) -> dict:
        turns = [{"role": ("user", "assistant")[n % 2], "content": f"{topic} {n}"} for n in range(2 * length)]
        choice = {"message": turns[-1], "finish_reason": "length" if topic % 10 == 0 and length == 2 else "stop"}
        return {"request": {"messages": turns[:-1], "tool_choice": "none"}, "response": {"choices": [choice]}}

    rows = [log(topic, length) for length in (1, 2, 3, 1) for topic in range(30)]
    data = {"train": [{"source": str(write_jsonl(tmp_path / "x.jsonl", rows))}], **SPLIT}
    pool = Pool()
    manifests = prepare(tmp_path / "1", data, pool)
    assert manifests == prepare(tmp_path / "2", data) and any(pool.results)
    assert any("; 30 rows, 90 more left out" in manifest for manifest in manifests.values())


def test_pairs_are_tokenized_in_shards(tmp_path):
    rows = [{"prompt": f"q{n}", "chosen": "yes", "rejected": "no"} for n in range(70)]
    data = {"train": [{"source": str(write_jsonl(tmp_path / "x.jsonl", rows))}]}
    assert prepare(tmp_path / "1", data, Pool(), preferences=True) == prepare(tmp_path / "2", data, preferences=True)


@pytest.mark.parametrize("limit", [3, 8])
def test_killed_preparation_resumes(tmp_path, limit):
    data, whole, rest = {"train": [{"source": str(write_faulty(tmp_path / "x.jsonl"))}], **SPLIT}, Pool(), Pool()
    data["train"] *= 2
    expected = prepare(tmp_path / "1", data, whole)
    with pytest.raises(KeyboardInterrupt):
        prepare(tmp_path / "2", data, Pool(limit))
    assert prepare(tmp_path / "2", data, rest) == expected
    assert len(rest.results) == len(whole.results) - limit


def test_saved_shard_that_was_cut_is_computed_again(tmp_path):
    data = {"train": [{"source": str(write_faulty(tmp_path / "x.jsonl"))}], **SPLIT}
    with pytest.raises(KeyboardInterrupt):
        prepare(tmp_path / "1", data, Pool(2))
    for path in (tmp_path / "1").glob("*/*.shards/*"):
        path.write_bytes(path.read_bytes()[:-1])
    assert prepare(tmp_path / "1", data, Pool()) == prepare(tmp_path / "2", data)


def test_images_that_a_worker_lacks_are_not_bad_rows(tmp_path, monkeypatch):
    PIL.Image.new("RGB", (8, 8)).save(tmp_path / "a.png")
    rows = [row | {"image": "gone.png" if number == 66 else "a.png"} for number, row in enumerate(make_rows())]
    data = {"train": [{"source": str(write_jsonl(tmp_path / "x.jsonl", rows))}], **SPLIT}

    def without_files(function, shards):
        for shard in shards:
            with monkeypatch.context() as patch:
                patch.setattr(image_files, "_stat", lambda path: None)
                result = function(shard)
            yield result

    expected = prepare(tmp_path / "1", data, takes_images=True)
    for name, pool in {"2": Pool(), "3": without_files}.items():
        assert prepare(tmp_path / name, data, pool, takes_images=True) == expected


def test_small_data_starts_no_pool(tmp_path):
    data = {"train": [{"source": str(write_jsonl(tmp_path / "x.jsonl", make_rows(40)))}]}
    assert prepare(tmp_path / "1", data, Pool(0)) == prepare(tmp_path / "2", data)


def test_check_samples_until_the_data_is_cached(tmp_path, tiny_model, monkeypatch):
    monkeypatch.setattr(sampling, "SAMPLE_SHARDS", 15)
    job = tiny_job(tiny_model, write_jsonl(tmp_path / "x.jsonl", make_rows(1200)), tmp_path / "store")
    job = job.changed({"train.max_steps": None, "data.score_seen_rows": True})  # the prompts repeat
    with sampling.sample_large_data():
        sampled = make_plan(job)
    exact = make_plan(job)
    with sampling.sample_large_data():
        assert make_plan(job).data == exact.data
    assert sampled.run_key == sampled.data.digest == "unknown" and exact.data.sample is None
    assert "of 1200 rows" in sampled.lines()[0] and exact.data.row_counts["read"] == 1200
    assert sampled.data.row_counts["read"] <= 300
    assert sampled.steps == pytest.approx(exact.steps, rel=0.15)
    assert sampled.data.train_tokens == pytest.approx(exact.data.train_tokens, rel=0.15)
