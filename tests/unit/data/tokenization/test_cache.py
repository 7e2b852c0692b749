"""The tokenization cache is keyed by all its inputs, and corrupt entries are rebuilt."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import numpy as np
import psutil
import pytest
from transformers import ByT5Tokenizer

from lmray.config.places import cache_root
from lmray.data.base import Example
from lmray.data.caching.examples import hash_examples
from lmray.data.tokenization import cache
from lmray.data.tokenization.cache import hash_tokenizer, tokenize_cached
from lmray.data.tokenization.options import TokenizeOptions
from lmray.data.tokenization.tokenize import tokenize_all
from lmray.errors import CapacityError, DataError
from lmray.testing.jobs import tiny_job, tiny_rows, write_jsonl
from lmray.testing.tiny import CHATML, tiny_tokenizer
from lmray.train.planning.prepare import prepare_training

RULES = TokenizeOptions(max_length=100)


def example(question: str, answer: str = "赤", **fields) -> Example:
    turns = ({"role": "user", "content": question}, {"role": "assistant", "content": answer})
    return Example(turns, fields.pop("where", f"file:{len(question)}"), **fields)


EXAMPLES = [example("q" * count) for count in (1, 2, 3, 200)]


@pytest.fixture
def calls(monkeypatch) -> list[int]:
    """One item per tokenization run."""
    counted, tokenised_parts = [], cache.tokenize_shards

    def counting(tokenizer, examples, *rest):
        counted.append(len(examples))
        return tokenised_parts(tokenizer, examples, *rest)

    monkeypatch.setattr(cache, "tokenize_shards", counting)
    return counted


def entry():
    (folder,) = (path for path in (cache_root() / "tokenised").iterdir() if path.is_dir())
    return folder


def test_second_call_hits_the_cache(calls):
    first = tokenize_cached(tiny_tokenizer(), EXAMPLES, RULES)
    again = tokenize_cached(tiny_tokenizer(), EXAMPLES, RULES)
    assert calls == [4]
    fresh = tokenize_all(tiny_tokenizer(), EXAMPLES, max_length=100, over_long="drop")
    assert list(first.examples) == list(again.examples) == list(fresh.examples)
    assert again.num_dropped == fresh.num_dropped == 1


def changed_template(tokenizer):
    tokenizer.chat_template = CHATML.replace("<|im_start|>", "<|im_start|> ")


@pytest.mark.parametrize(
    "change",
    [
        changed_template,
        lambda tokenizer: tokenizer.add_tokens(["qq"]),
        lambda tokenizer: setattr(tokenizer, "bos_token", "<|endoftext|>"),
    ],
    ids=["template", "vocabulary", "special tokens"],
)
def test_changed_tokenizer_or_template_misses(change, calls):
    tokenize_cached(tiny_tokenizer(), EXAMPLES, RULES)
    tokenizer = tiny_tokenizer()
    change(tokenizer)
    found = tokenize_cached(tokenizer, EXAMPLES, RULES)
    assert len(calls) == 2
    assert list(found.examples) == list(tokenize_all(tokenizer, EXAMPLES, max_length=100, over_long="drop").examples)


@pytest.mark.parametrize(
    "examples",
    [
        [*EXAMPLES[1:], EXAMPLES[0]],
        [example("Q"), *EXAMPLES[1:]],
        [replace(EXAMPLES[0], tools=({"type": "function", "function": {"name": "q"}},)), *EXAMPLES[1:]],
        [Example((), "file:1", text="q"), *EXAMPLES[1:]],
    ],
    ids=["order", "a row", "tools", "text"],
)
def test_changed_examples_miss(examples, calls):
    tokenize_cached(tiny_tokenizer(), EXAMPLES, RULES)
    tokenize_cached(tiny_tokenizer(), examples, RULES)
    assert len(calls) == 2


@pytest.mark.parametrize(
    "change",
    [
        {"max_length": 99},
        {"over_long": "truncate"},
        {"mask_history": True},
        {"stop_token_ids": (0,)},
        {"vocab_size": 264},
    ],
    ids=lambda change: next(iter(change)),
)
def test_changed_options_miss(change, calls):
    tokenize_cached(tiny_tokenizer(), EXAMPLES, RULES)
    tokenize_cached(tiny_tokenizer(), EXAMPLES, replace(RULES, **change))
    assert len(calls) == 2


def test_changed_cache_version_misses(calls, monkeypatch):
    tokenize_cached(tiny_tokenizer(), EXAMPLES, RULES)
    monkeypatch.setattr(cache, "VERSION", cache.VERSION + 1)
    tokenize_cached(tiny_tokenizer(), EXAMPLES, RULES)
    assert len(calls) == 2


def test_moved_rows_hit_and_report_their_new_location(calls):
    empty = Example(({"role": "user", "content": "?"},), "old.jsonl:1")
    tokenize_cached(tiny_tokenizer(), [*EXAMPLES, empty], RULES)
    found = tokenize_cached(tiny_tokenizer(), [*EXAMPLES, replace(empty, where="new.jsonl:1")], RULES)
    assert len(calls) == 1
    assert found.num_empty == 1 and found.empty_rows == ("new.jsonl:1",)


def flip_byte(folder):
    part = folder / "part-00000.safetensors"
    content = bytearray(part.read_bytes())
    content[-3] ^= 1
    part.write_bytes(content)


def truncate(folder):
    part = folder / "part-00000.safetensors"
    part.write_bytes(part.read_bytes()[:-10])


@pytest.mark.parametrize(
    "damage",
    [
        flip_byte,
        truncate,
        lambda folder: (folder / "part-00000.safetensors").unlink(),
        lambda folder: (folder / "manifest.json").unlink(),
        lambda folder: (folder / "manifest.json").write_text("[]"),
        lambda folder: (folder / "manifest.json").write_text('{"files": []}'),
        lambda folder: (folder / "manifest.json").write_text('{"files": {}}'),
    ],
    ids=["byte", "cut", "no part", "no manifest", "list", "no files", "no facts"],
)
def test_corrupt_entry_is_rebuilt(damage, calls):
    whole = list(tokenize_all(tiny_tokenizer(), EXAMPLES, max_length=100, over_long="drop").examples)
    assert list(tokenize_cached(tiny_tokenizer(), EXAMPLES, RULES).examples) == whole
    damage(entry())
    assert list(tokenize_cached(tiny_tokenizer(), EXAMPLES, RULES).examples) == whole
    assert len(calls) == 2
    tokenize_cached(tiny_tokenizer(), EXAMPLES, RULES)
    assert len(calls) == 2, "it is whole again"


def test_leftovers_of_a_killed_process_are_removed(calls):
    tokenize_cached(tiny_tokenizer(), EXAMPLES, RULES)
    folder = entry()
    left = folder.rename(folder.with_name(f".{folder.name}.1-abcd.tmp"))
    (left / "manifest.json").unlink()
    assert len(tokenize_cached(tiny_tokenizer(), EXAMPLES, RULES).examples) == 3
    assert not left.exists() and len(calls) == 2


def test_rejected_data_leaves_no_entry():
    with pytest.raises(DataError, match="tokens long"):
        tokenize_cached(tiny_tokenizer(), EXAMPLES, replace(RULES, over_long="error"))
    assert [path for path in (cache_root() / "tokenised").iterdir() if path.is_dir()] == []


def test_shards_form_one_memory_mapped_table(monkeypatch):
    monkeypatch.setattr(cache, "SHARD_TOKENS", 40)
    monkeypatch.setattr("lmray.data.tokenization.tokenize.CHUNK_EXAMPLES", 1)
    found = tokenize_cached(tiny_tokenizer(), EXAMPLES, RULES)
    assert len(list(entry().glob("part-*.safetensors"))) > 1
    assert list(found.examples) == list(
        tokenize_all(tiny_tokenizer(), EXAMPLES, max_length=100, over_long="drop").examples
    )
    assert not any(part.ids_N.flags.owndata for part in found.examples.shards)


def test_mapped_shards_keep_no_file_open():
    """A large dataset has more shards than a process may have open files."""
    found = tokenize_cached(tiny_tokenizer(), EXAMPLES, RULES)
    open_paths = {file.path for file in psutil.Process().open_files()}
    shard_paths = {str(path.resolve()) for path in entry().glob("part-*.safetensors")}
    assert len(shard_paths) == len(found.examples.shards) > 0
    assert not open_paths & shard_paths


def test_concurrent_callers_tokenize_once(calls):
    with ThreadPoolExecutor(4) as pool:
        found = list(pool.map(lambda _: tokenize_cached(tiny_tokenizer(), EXAMPLES, RULES), range(4)))
    assert calls == [4]
    assert all(list(one.examples) == list(found[0].examples) for one in found)


def test_empty_dataset_creates_no_entry(calls):
    assert len(tokenize_cached(tiny_tokenizer(), [], RULES).examples) == 0
    assert calls == []


def test_unwritable_cache_is_reported(tmp_path, monkeypatch):
    (tmp_path / "file").write_text("")
    monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / "file"))
    with pytest.raises(CapacityError, match="cannot write") as caught:
        tokenize_cached(tiny_tokenizer(), EXAMPLES, RULES)
    assert "LMRAY_CACHE" in str(caught.value)


def test_digests_depend_only_on_content():
    assert hash_examples([example("q", where="a:1")]) == hash_examples([example("q", where="b:2")])
    assert hash_tokenizer(tiny_tokenizer()) == hash_tokenizer(tiny_tokenizer())


def test_slow_tokenizer_has_a_digest():
    one, other = ByT5Tokenizer(), ByT5Tokenizer(extra_ids=3)
    assert not one.is_fast
    assert hash_tokenizer(one) == hash_tokenizer(ByT5Tokenizer()) != hash_tokenizer(other)


def test_second_run_of_a_job_does_not_tokenize(tiny_model, tiny_data, tmp_path, calls):
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store")
    first = prepare_training(job)
    assert calls == [16, 8]
    again = prepare_training(job)
    assert calls == [16, 8]
    assert list(again.sequences) == list(first.sequences) and list(again.eval_sequences) == list(first.eval_sequences)
    write_jsonl(tiny_data, [*tiny_rows()[:-1], {"prompt": "new", "completion": "row", "topic": "t0"}])
    prepare_training(job)
    assert len(calls) > 2


def test_tokens_are_read_without_the_mapping_until_the_cache_is_removed():
    tokenizer = tiny_tokenizer()
    expected = list(tokenize_all(tokenizer, EXAMPLES, max_length=100, over_long="drop").examples)
    table = tokenize_cached(tokenizer, EXAMPLES, RULES).examples
    assert list(table) == expected and not np.shares_memory(table[1].input_ids, table.shards[0].ids_N)
    shutil.rmtree(cache_root() / "tokenised")
    assert list(table) == expected
