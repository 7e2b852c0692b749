"""A job may leave out the sections that have one sensible value."""

from __future__ import annotations

import pytest

from lmray.config import Document, dump
from lmray.errors import ConfigError
from lmray.job import decode_job, load

MODEL = {"source": "some/model"}
SOURCES = [{"source": "rows.jsonl"}]
TRAIN = {"kind": "train", "name": "t", "model": MODEL, "data": {"train": SOURCES}}
SERVE = {"kind": "serve", "name": "s", "model": MODEL}
GENERATE = {"kind": "generate", "name": "g", "model": MODEL, "data": {"sources": SOURCES}}
SYNTHESIZE = {"kind": "synthesize", "name": "y", "model": MODEL, "data": {"train": SOURCES}, "recipe": "paraphrase"}
HEAD = "kind: train\nname: t\nmodel: {source: some/model}\ndata: {train: [{source: 'hf:some/rows'}]}\n"


def decode(tree: dict):
    return decode_job(Document("job", tree))


@pytest.mark.parametrize(
    ("tree", "written_out"),
    [
        (TRAIN, {"method": "sft", "adapter": "lora", "sharding": "auto"}),
        (SERVE, {"engine": "auto"}),
        (GENERATE, {"engine": "auto"}),
        (SYNTHESIZE, {"engine": "auto"}),
    ],
)
def test_short_job_is_stored_and_hashed_like_the_long_one(tree, written_out):
    assert dump(decode(tree)) == dump(decode(tree | written_out))


def test_overrides_reach_into_a_section_that_is_left_out(tmp_path):
    (tmp_path / "job.yaml").write_text(HEAD)
    job = load(tmp_path / "job.yaml", "adapter.r=4", "sharding.context_parallel=2", "resources.workers=2")
    assert (job.adapter.name, job.adapter.r) == ("lora", 4)
    assert (job.sharding.name, job.sharding.context_parallel) == ("auto", 2)


def test_mapping_without_a_name_keeps_the_component_that_it_is_merged_over(tmp_path):
    (tmp_path / "job.yaml").write_text(HEAD + "adapter: ia3\nsharding: fsdp2\n")
    (tmp_path / "child.yaml").write_text("extends: job.yaml\nadapter: {}\n")
    job = load(tmp_path / "child.yaml", "sharding={context_parallel: 1}")
    assert (job.adapter.name, job.sharding.name) == ("ia3", "fsdp2")


def test_fields_of_a_parent_without_a_name_go_to_the_component_that_the_child_names(tmp_path):
    (tmp_path / "job.yaml").write_text(HEAD + "adapter: {lora_alpha: 64}\n")
    (tmp_path / "child.yaml").write_text("extends: job.yaml\nadapter: {name: adalora}\n")
    adapter = load(tmp_path / "child.yaml").adapter
    assert (adapter.name, adapter.lora_alpha) == ("adalora", 64)


def test_rollouts_on_the_built_in_engine_need_no_workers_of_their_own():
    job = decode(TRAIN | {"method": {"name": "grpo", "rewards": ["exact_match"], "engine": "auto"}})
    assert job.method.rollout_config.engine.name == "auto"


def test_only_models_without_an_engine_get_the_default():
    own = {"name": "own", "model": MODEL, "engine": "vllm"}
    tree = {"kind": "serve", "name": "s", "models": [own]}
    assert dump(decode(tree))["engine"] is None  # as in earlier releases, whose submission ids hash it

    mixed = decode(tree | {"models": [own, {"name": "other", "model": MODEL}]})
    assert [job.engine.name for job in mixed.split().values()] == ["vllm", "auto"]


def test_entry_of_models_must_name_its_engine():
    """It replaces the job's section, so a default would silently take the place of the job's engine."""
    entry = {"name": "m", "model": MODEL, "engine": {"max_length": 512}}
    with pytest.raises(ConfigError, match="`name` is missing"):
        decode({"kind": "serve", "name": "s", "engine": "vllm", "models": [entry]})
