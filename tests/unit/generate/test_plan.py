"""Validation of a batch inference job, before workers start and on each worker's node."""

from __future__ import annotations

import json
import pickle
import shutil
from contextlib import closing

import pytest

from lmray.errors import ArtifactError, CapacityError, ConfigError, DataError, LmrayError
from lmray.generate.plan import check_can_start, make_plan, output_folder, prepare_generation
from lmray.generate.program import generate_in_process
from lmray.generate.worker import GenerateWorker
from lmray.models.loading.source import find_model
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.files import write_json
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import write_jsonl
from lmray.testing.tiny import tiny_adapter_folder, tiny_model_folder


@pytest.fixture
def artifacts(tiny_model, tmp_path) -> Artifacts:
    """`helper` in production, with an older version in staging; `other` on another base; `whole`, a full model."""
    artifacts = Artifacts(open_store(str(tmp_path / "store")))
    base = {"source": str(tiny_model), "revision": None, "digest": find_model(str(tiny_model)).digest}
    for seed, stage in ((1, "staging"), (2, "production")):
        folder = tiny_adapter_folder(tiny_model, tmp_path / f"adapter-{seed}", seed=seed)
        artifacts.promote(artifacts.register("helper", folder, base=base).ref, stage)
    artifacts.register("other", folder, base={"source": "another", "revision": None, "digest": "0" * 64})
    artifacts.register("whole", tiny_model_folder(tmp_path / "whole", seed=5), base=base, kind="model")
    return artifacts


def test_plan_lists_versions_and_counts(job, artifacts):
    one = job(adapter="helper@staging")
    plan = make_plan(one, prepare_generation(one))
    version = artifacts.find("helper@staging")
    assert plan.to_json()["adapters"] == {"helper@staging": {"name": version.ref, "digest": version.id}}
    assert (plan.data.rows, plan.num_shards) == (10, 3)
    text = "\n".join(plan.lines())
    assert version.ref in text and "10 in 3 shard(s) of 4" in text
    assert json.loads(json.dumps(plan.to_json())) == plan.to_json()
    assert list(plan.to_json()["data"]) == ["digest", "rows", "formats", "source_rows"]  # no default is stored
    assert pickle.loads(pickle.dumps(plan)) == plan


OPENAI = {"name": "openai", "url": "http://x", "model": "m", "max_length": 128}
LINEAR = {"rope_type": "linear", "factor": 2.0}


def test_run_key_covers_settings_but_not_placement(job, artifacts):
    def key(**changes) -> str:
        return make_plan(job(**changes), prepare_generation(job(**changes))).run_key

    same = key()
    assert key(resources__workers=3) == key(engine__max_batch_size=9) == key(output__folder="/elsewhere") == same
    changed = ({"sampling__seed": 1}, {"output__shard_size": 5}, {"adapter": "helper"}, {"data__max_rows": 9})
    assert len({same, *(key(**one) for one in changed)}) == 5
    before = key(adapter="helper@production")
    artifacts.promote(artifacts.find("helper@staging").ref, "production")
    assert key(adapter="helper@production") != before


@pytest.mark.parametrize(
    ("engine", "same", "other"),
    [
        (
            {"name": "native", "max_length": 128},
            ({"cache_tokens": 999}, {"max_prefill_tokens": 9}, {"speculation": {"name": "prompt_lookup"}}),
            ({"max_length": 127},),
        ),
        (
            OPENAI,
            ({"api_key_file": "key"}, {"read_timeout_s": 9.0}, {"max_batch_size": 9}),
            ({"url": "http://y"}, {"model": "n"}, {"tokens": "text"}, {"adapters": "{name}"}),
        ),
        (
            {"name": "vllm", "max_length": 128},
            ({"python": "/there/python"}, {"max_loras": 1}, {"max_lora_rank": 8}, {"start_timeout_s": 9.0}),
            ({"arguments": ["--quantization", "fp8"]}, {"max_length": 99}),
        ),
    ],
    ids=["native", "openai", "vllm"],
)
def test_run_key_covers_engine_fields_that_affect_completions(job, engine, same, other):
    ready = prepare_generation(job())

    def key(changes) -> str:
        return make_plan(job(engine={**engine, **changes}), ready).run_key

    assert {key(one) for one in ({}, *same)} == {key({})}
    assert len({key(one) for one in ({}, *other)}) == 1 + len(other)


@pytest.mark.parametrize(
    ("changes", "error", "said"),
    [
        ({"adapter": "nobody"}, ArtifactError, "adapter: artifact `nobody`: "),
        ({"adapter": "other"}, ArtifactError, "artifact `other.*was trained on"),
        ({"adapter": "whole"}, ArtifactError, "is a model"),
        ({"engine__max_length": 2000}, ConfigError, "2000 tokens exceed the context length of LlamaForCausalLM"),
        ({"sampling__repetition_penalty": 0.0}, DataError, "repetition_penalty: is 0.0"),
        ({"data__id": "kee"}, DataError, "did you mean `key`"),
        ({"sampling__json_schema": {"type": "nothing"}}, ConfigError, "sampling.json_schema"),
        ({"model__source": "/nowhere"}, ArtifactError, "nowhere.*model"),
    ],
    ids=["unknown", "other-base", "whole", "positions", "penalty", "id", "schema", "model"],
)
def test_unrunnable_job_is_rejected_during_preparation(job, artifacts, changes, error, said):
    with pytest.raises(error, match=said):
        prepare_generation(job(**changes))


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"sampling__n": 2}, "`n: 2`"),
        ({"engine": OPENAI, "model__quantization": "nf4"}, "`model.quantization`.*`openai`"),
        ({"sampling__presence_penalty": 2.1}, "sampling.presence_penalty"),
        ({"engine": OPENAI, "model__rope_scaling": LINEAR}, "`model.rope_scaling`.*`openai`"),
        ({"sampling__top_p": 0}, "sampling.top_p"),
        ({"output__shard_size": 0}, "output.shard_size"),
        ({"sampling__stop": [""]}, "sampling.stop"),
        ({"output__format": "csv"}, "output.format"),
        ({"data__sources": []}, "data.sources"),
    ],
)
def test_inconsistent_job_is_rejected(job, changes, said):
    with pytest.raises(ConfigError, match=said):
        job(**changes)


def test_unknown_adapter_is_reported_with_its_row(job, artifacts, tmp_path):
    path = write_jsonl(tmp_path / "rows.jsonl", [{"prompt": "a", "who": "helper"}, {"prompt": "b", "who": "helpr"}])
    with pytest.raises(ArtifactError, match=r"rows.jsonl:2: column `who`: artifact `helpr`"):
        prepare_generation(job(data=path, data__adapter="who"))


def test_too_many_adapters_are_rejected(job, artifacts, tmp_path):
    path = write_jsonl(
        tmp_path / "rows.jsonl", [{"prompt": "a", "who": f"helper@{at}"} for at in ("staging", "production")]
    )
    with pytest.raises(ConfigError, match="2 adapters") as raised:
        prepare_generation(job(data=path, data__adapter="who", engine__max_adapters=1))
    assert "engine.max_adapters` to 2" in str(raised.value)
    assert len(prepare_generation(job(data=path, data__adapter="who")).adapters) == 2


def test_chats_need_a_template_and_plain_text_does_not(job, tiny_model, tmp_path):
    bare = tmp_path / "bare"
    shutil.copytree(tiny_model, bare)
    (bare / "chat_template.jinja").unlink(missing_ok=True)
    config = json.loads((bare / "tokenizer_config.json").read_text(encoding="utf-8"))
    config.pop("chat_template", None)
    write_json(bare / "tokenizer_config.json", config)
    with pytest.raises(ArtifactError, match="has no chat template"):
        prepare_generation(job(model__source=str(bare)))
    texts = write_jsonl(tmp_path / "texts.jsonl", [{"text": "a"}])
    prepare_generation(job(model__source=str(bare), data=texts))


def test_a_schema_needs_the_extra_and_a_fast_tokenizer(job, monkeypatch):
    one = job(sampling__json_schema={"type": "object"})
    with monkeypatch.context() as patch:
        patch.setattr("lmray.generate.plan.find_spec", lambda name: None)
        with pytest.raises(ConfigError, match=r"install `lmray\[guided\]`"):
            prepare_generation(one)
    pytest.importorskip("llguidance")
    monkeypatch.setattr("transformers.PreTrainedTokenizerFast.is_fast", False)
    with pytest.raises(ConfigError, match="needs a fast tokenizer"):
        prepare_generation(one)


def test_text_only_engine_rejects_json_schema(job):
    changes = {"engine": OPENAI, "engine__tokens": "text", "sampling__json_schema": {"type": "object"}}
    with pytest.raises(ConfigError, match=r"sampling.json_schema: engine `openai` .*structured output"):
        prepare_generation(job(**changes))


def test_different_run_with_the_same_name_is_rejected(job, run, artifacts):
    run(job())
    other = job(sampling__max_tokens=9, adapter="helper")
    with pytest.raises(ConfigError, match=r"sampling\.max_tokens: 8 -> 9") as raised:
        check_can_start(other, make_plan(other, prepare_generation(other)))
    assert "adapters" in str(raised.value) and "another `name`" in str(raised.value)
    check_can_start(job(), make_plan(job(), prepare_generation(job())))
    (run_folder(job()) / "plan.json").write_text('{"run_key": 1}', encoding="utf-8")
    with pytest.raises(ArtifactError, match="not a batch inference plan"):
        check_can_start(job(), make_plan(job(), prepare_generation(job())))


def test_output_folder_must_be_empty_or_owned(job, run, tmp_path):
    one = job(output__folder=str(tmp_path / "答え"))
    run(one)
    assert output_folder(one) == tmp_path / "答え" and (tmp_path / "答え" / "manifest.json").is_file()
    two = job(name="two", output__folder=str(tmp_path / "答え"))
    with pytest.raises(ConfigError, match=r"output.folder: .* contains manifest.json"):
        check_can_start(two, make_plan(two, prepare_generation(two)))
    (tmp_path / "file").write_text("", encoding="utf-8")
    three = job(name="three", output__folder=str(tmp_path / "file"))
    with pytest.raises(CapacityError, match="is a file"):
        check_can_start(three, make_plan(three, prepare_generation(three)))
    four = job(name="four", output__folder="s3://bucket/answers")
    with pytest.raises(ConfigError, match="is a URL"):
        check_can_start(four, make_plan(four, prepare_generation(four)))


def test_run_does_not_resume_into_another_runs_output(job, run, tmp_path):
    folder = tmp_path / "answers"
    cut = job(output__folder=str(folder))
    with pytest.raises(LmrayError, match="ended without 2 of 3 shards"):
        run(cut, lambda job, plan, shards: generate_in_process(job, plan, shards[:1]))
    run(job(name="two", sampling__max_tokens=4))
    two = job(name="two", sampling__max_tokens=4, output__folder=str(folder))
    with pytest.raises(ConfigError, match=r"output.folder: .* contains part-000000.jsonl, run.json"):
        check_can_start(two, make_plan(two, prepare_generation(two)))
    assert run(cut).status == "succeeded"
    (tmp_path / "moved").mkdir()
    (tmp_path / "moved" / ".run.json.node-1-ab.tmp").write_text("left by a writer that was killed", encoding="utf-8")
    moved = job(output__folder=str(tmp_path / "moved"))
    assert run(moved).metrics["generate.rows"] == 10 and (tmp_path / "moved" / "manifest.json").is_file()


def test_worker_rejects_a_node_that_differs_from_the_plan(job, tiny_model, questions, tmp_path):
    model = shutil.copytree(tiny_model, tmp_path / "model")
    one = job(model__source=str(model))
    plan = make_plan(one, prepare_generation(one))
    tiny_model_folder(model, seed=9)
    with pytest.raises(ArtifactError, match="differs in: model"):
        GenerateWorker(one, plan)
    tiny_model_folder(model, seed=0)
    write_jsonl(questions, [{"prompt": "other", "key": 1}])
    with pytest.raises(ArtifactError, match="differs in: data"):
        GenerateWorker(one, plan)


def test_worker_uses_the_planned_version_after_a_promotion(job, artifacts):
    def generate(one, plan) -> list:
        with closing(GenerateWorker(one, plan)) as worker:
            worker.generate_shard(0)
        lines = (output_folder(one) / "part-000000.jsonl").read_text(encoding="utf-8").splitlines()
        return [json.loads(line)["choices"] for line in lines]

    jobs = [job(name=name, adapter="helper@production") for name in ("before", "during", "after")]
    plans = [make_plan(one, prepare_generation(one)) for one in jobs[:2]]
    before = generate(jobs[0], plans[0])
    artifacts.promote(artifacts.find("helper@staging").ref, "production")
    assert generate(jobs[1], plans[1]) == before
    assert generate(jobs[2], make_plan(jobs[2], prepare_generation(jobs[2]))) != before


def test_prequantized_weights_are_rejected(job, quantised_model):
    with pytest.raises(ConfigError, match=r"gptq"):
        prepare_generation(job(model__source=str(quantised_model)))
