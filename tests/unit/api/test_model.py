"""An opened model is prompted as it was trained, and changes only its own store."""

from types import SimpleNamespace

import datasets
import pandas as pd
import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import lmray
from lmray.api.location import Location
from lmray.context import Result
from lmray.errors import ArtifactError, ConfigError, ContextLengthError, DataError
from lmray.evaluate.completions import read_completions
from lmray.models.call import ModelCall
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.audit.log import ACTOR_VARIABLE
from lmray.store.storage.store import open_store, run_folder
from lmray.store.storage.target import SavedCluster, save_cluster
from lmray.testing.families import make_image_bytes, tiny_family_folder
from lmray.testing.jobs import run_here, tiny_job, tiny_rows
from lmray.testing.tiny import tiny_adapter_folder, tiny_model_folder
from tests.pooling_models import save_model


def register(folder, text):
    folder.mkdir()
    (folder / "adapter_config.json").write_text(text)
    return Artifacts(open_store()).register("router", folder, base={})


def train(model, rows, mapping, tmp_path, **changes):
    changes |= {"data__train__0__mapping": mapping, "output": {"artifact": "tuned"}, "train__max_steps": 2}
    job = tiny_job(model, lmray.dataset(rows), tmp_path / "own-store", **changes)
    result = lmray.JobResult.from_result(run_here(job, tmp_path / "scratch"), Location.here(job.storage))
    assert "<img" in result._repr_html_()
    return job, lmray.open_model(result)


def complete(folder, prompt):
    """Greedy decoding in plain transformers."""
    tokenizer = AutoTokenizer.from_pretrained(folder)
    if not isinstance(prompt, str):
        prompt = tokenizer.apply_chat_template(prompt, add_generation_prompt=True, tokenize=False)
    ids = torch.tensor([tokenizer(prompt)["input_ids"]])
    output = AutoModelForCausalLM.from_pretrained(folder).generate(ids, max_new_tokens=12, do_sample=False)
    return tokenizer.decode(output[0, ids.shape[1] :], skip_special_tokens=True)


@pytest.fixture(scope="module")
def model_folder(tmp_path_factory):
    """With weights so large that its completion depends on all of the prompt."""
    return tiny_model_folder(tmp_path_factory.mktemp("model"), initializer_range=0.5)


def test_a_result_is_promoted_in_its_own_store_with_an_audit_entry(tmp_path, monkeypatch):
    version = register(tmp_path / "first", "1")
    registry = Artifacts(open_store())
    result = lmray.JobResult("succeeded", "", version.ref, location=Location.here())
    register(tmp_path / "newer", "2")
    monkeypatch.delenv("LMRAY_STORE")
    save_cluster(SavedCluster("http://cluster.invalid:8265"))
    monkeypatch.setattr(Location, "run_command", lambda *_: pytest.fail("went to the saved cluster"))
    monkeypatch.setattr("lmray.serve.promotion_warnings.list_promotion_warnings", lambda *_: ["cannot follow"])
    monkeypatch.setattr("lmray.api.model.logger.warning", (warnings := []).append)

    lmray.open_model(result).promote("production")
    assert registry.stages("router") == {"production": version.id}
    assert any(b"promote" in registry.store.get(key) for key in registry.store.list("audit"))
    assert warnings == ["cannot follow"]
    with pytest.raises(ConfigError):
        lmray.open_model(result, store=tmp_path)


def test_a_colleagues_newest_version_needs_a_yes(tmp_path, monkeypatch):
    monkeypatch.setenv(ACTOR_VARIABLE, "user:ann")
    version = register(tmp_path / "first", "1")
    monkeypatch.setenv(ACTOR_VARIABLE, "user:bob")
    with pytest.raises(ArtifactError, match="ann"):
        lmray.open_model("router").promote("production")

    lmray.open_model("router").promote("staging", yes=True)
    lmray.open_model(version.ref).promote("candidate")
    assert Artifacts(open_store()).stages("router").keys() == {"staging", "candidate"}


def test_a_stopped_job_has_no_model():
    with pytest.raises(ArtifactError, match="resume"):
        lmray.open_model(Result("stopped", "run"))


def test_prompts_must_bring_a_system_message_that_the_rows_do_not_share(model_folder, tmp_path, caplog):
    _, model = train(model_folder, tiny_rows(), {"prompt": "prompt", "system": "topic"}, tmp_path)
    model.generate([[{"role": "user", "content": "say it"}]], max_tokens=1)
    assert "system messages" in caplog.text
    with pytest.raises(DataError, match="topic, prompt"):
        model.generate(["say it"])


@pytest.mark.usefixtures("cpu_without_bfloat16")
def test_rows_are_prompted_as_in_training(model_folder, tmp_path, caplog):
    rows = [row | {"rules": "Be brief."} for row in tiny_rows()]
    mapping = {"prompt": ["topic", "prompt"], "completion": "completion", "system": "rules"}
    _, model = train(model_folder, rows, mapping, tmp_path)
    messages = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "topic: t1\nprompt: say it"}]
    expected = complete(model.export(tmp_path / "out"), messages)
    assert expected != complete(model_folder, messages)
    assert expected == complete(tmp_path / "out", messages[1:])  # the export holds the system message
    assert expected != complete(tmp_path / "out", [{"role": "system", "content": "Other rules."}, messages[1]])

    frame = pd.DataFrame([{"prompt": "say it", "topic": "t1", "rules": "Be brief."}])
    assert model.generate(frame, max_tokens=12) == [expected]
    assert model.generate([messages], max_tokens=12) == [expected]
    assert lmray.open_model(tmp_path / "out").generate([messages], max_tokens=12) == [expected]
    assert model.generate(frame.drop(columns="rules"), max_tokens=12) == [expected]
    assert model.generate([messages[1:]], max_tokens=12) == [expected]
    assert "system messages" not in caplog.text

    with pytest.raises(DataError, match="columns topic, prompt"):
        model.generate(["say it"])
    with pytest.raises(DataError, match=r"^prompt 2"):
        model.generate([rows[0], {"prompt": "say it"}])
    with pytest.raises(ContextLengthError):
        model.generate(frame, max_tokens=5000)


@pytest.mark.usefixtures("cpu_without_bfloat16")
def test_plain_text_is_continued_and_no_prompt_is_dropped(model_folder, tmp_path):
    changes = {"method": "pretrain", "data__max_length": 16}
    rows = [{"text": row["prompt"], "topic": row["topic"]} for row in tiny_rows()]
    _, model = train(model_folder, rows, None, tmp_path, **changes)
    assert model.generate(["say"], max_tokens=12) == [complete(model.export(tmp_path / "out"), "say")]
    with pytest.raises(DataError, match="blank"):
        model.generate([" ", "say"])


@pytest.mark.usefixtures("cpu_without_bfloat16")
def test_decisions_are_those_of_the_evaluation(model_folder, tmp_path):
    rows = [row | {"label": "ab"[index // 6 % 2]} for index, row in enumerate(tiny_rows())]
    mapping = {"name": "decision", "input": "prompt", "choices": ["a", "b"]}
    job, model = train(model_folder, rows, mapping, tmp_path, evaluate={"tasks": ["decision"], "base": False})
    records = read_completions(run_folder(job))["tuned"]
    assert model.generate([record.prompt for record in records]) == [record.answer for record in records]
    answers = model.decide([{"prompt": record.prompt} for record in records])
    assert [one.confidence for one in answers] == pytest.approx([one.confidence for one in records], abs=1e-5)


def test_a_preference_model_needs_only_prompts(model_folder, tmp_path):
    origin = {"mappings": [{"name": "preference", "system": "system", "input": "input"}]}
    Artifacts(open_store()).register("pairs", model_folder, kind="model", base={}, origin=origin)
    model = lmray.open_model("pairs")
    expected = model.generate([[{"role": "user", "content": "say\nit"}]], max_tokens=4)
    assert model.generate(["say\nit"], max_tokens=4) == expected
    assert model.generate([{"prompt": "say", "input": "it"}], max_tokens=4) == expected


def test_default_limit_follows_the_call_up_to_the_context(tmp_path, monkeypatch):
    folder = tiny_model_folder(tmp_path / "model", max_position_embeddings=1024)
    ModelCall(max_answer_tokens=300).save(folder)
    rows = []

    def sample(model, inputs, **options):
        rows.extend((len(ids), sampling.max_tokens) for ids, sampling, _ in inputs)
        return [SimpleNamespace(token_ids=()) for _ in inputs]

    monkeypatch.setattr("lmray.api.inference.sample", sample)
    lmray.open_model(folder).generate(["say", "長" * 200])
    short, long = rows
    assert short[1] == 600 and sum(long) == 1024


def test_a_seed_repeats_a_call_and_not_its_samples(model_folder):
    model = lmray.open_model(model_folder)
    samples = model.generate(["say"] * 3, temperature=2.0, seed=0, max_tokens=6)
    assert len(set(samples)) == 3
    assert model.generate(["say"] * 3, temperature=2.0, seed=0, max_tokens=6) == samples


def test_a_dataset_is_prompted_with_its_images(tmp_path):
    model = lmray.open_model(tiny_family_folder(tmp_path / "model", "llava"))
    image = tmp_path / "image.png"
    image.write_bytes(make_image_bytes(0))
    rows = [{"prompt": "say", "image": str(image)}]
    dataset = datasets.Dataset.from_list(rows).cast_column("image", datasets.Image())
    assert model.generate(dataset, max_tokens=4) == model.generate(rows, max_tokens=4)


def test_other_kinds_say_what_to_call(model_folder, tmp_path_factory):
    for kind, call in (("encoder", "SentenceTransformer"), ("reranker", "CrossEncoder")):
        with pytest.raises(ArtifactError, match=call):
            lmray.open_model(save_model(tmp_path_factory.mktemp(kind), kind)).generate(["a"])
    adapter = lmray.open_model(tiny_adapter_folder(model_folder, tmp_path_factory.mktemp("adapter"), seed=0))
    with pytest.raises(ArtifactError, match="generate"):
        adapter.decide(["a"])
    with pytest.raises(ArtifactError, match="artifacts add"):
        adapter.promote("production")
