"""Preflight checks of an endpoint, and the checks that a replica repeats."""

from __future__ import annotations

import dataclasses
import json
import shutil
import socket
from pathlib import Path

import pytest
import torch

from lmray.errors import ArtifactError, CapacityError, ConfigError
from lmray.inference.output.filters import base as filters
from lmray.job import ServeJob
from lmray.models.loading import quantization
from lmray.models.loading.load import get_stop_token_ids, load_empty_model, load_model, load_tokenizer
from lmray.models.loading.source import find_model
from lmray.serve.access import check_port
from lmray.serve.plan import PlannedDraft, check_out, check_out_engine
from lmray.serve.prepare import prepare_models
from lmray.serve.summary import describe_model
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.tiny import tiny_adapter_folder, tiny_model_folder
from tests.support.serving import prepare_endpoint


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        root = tmp_path_factory.mktemp("prepare")
        patch.setenv("LMRAY_CACHE", str(root / "cache"))
        yield root


@pytest.fixture(scope="module")
def model(root):
    return tiny_model_folder(root / "tiny")


@pytest.fixture(scope="module")
def artifacts(root, model) -> Artifacts:
    """`helper` in production, `other` on another base, `whole` as a full model, `wide` with a wrong base record."""
    artifacts = Artifacts(open_store(str(root / "store")))
    folder = tiny_adapter_folder(model, root / "adapter", seed=1)
    base = {"source": str(model), "revision": None, "digest": find_model(str(model)).digest}
    artifacts.register("helper", folder, base=base)
    artifacts.promote("helper", "production")
    artifacts.register("other", folder, base={"source": "another-model", "revision": None, "digest": "0" * 64})
    artifacts.register("whole", tiny_model_folder(root / "whole", seed=5), base=base, kind="model")
    artifacts.promote("whole", "production")
    deeper = tiny_model_folder(root / "deeper", num_hidden_layers=2, hidden_size=64)
    artifacts.register("wide", tiny_adapter_folder(deeper, root / "wide", seed=1), base=base)
    return artifacts


@pytest.fixture
def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


@pytest.fixture
def job(root, model, artifacts, free_port) -> ServeJob:
    return ServeJob.model_validate(
        {
            "name": "endpoint",
            "model": {"source": str(model)},
            "adapters": [{"artifact": "helper", "stage": "production"}],
            "engine": {"name": "native", "max_length": 512},
            "http": {"port": free_port},
            "storage": str(root / "store"),
        }
    )


def test_filter_with_a_missing_library_is_rejected(job, monkeypatch):
    monkeypatch.setattr(filters, "find_spec", lambda name: None)
    with pytest.raises(ConfigError, match=r"`pii` needs the package `presidio_analyzer`(.|\n)*lmray\[pii\]"):
        prepare_endpoint(ServeJob.model_validate({**job.model_dump(exclude={"kind"}), "filters": ["pii"]}))


def test_a_plan_names_versions_and_digests(job, model, artifacts):
    plan = prepare_endpoint(job)
    assert plan.model_name == "tiny"
    assert plan.digest == find_model(str(model)).digest
    assert plan.adapters == {"helper": artifacts.find("helper@production").id}
    assert check_out(plan) == model


def test_replica_rejects_a_model_with_another_digest(job):
    plan = dataclasses.replace(prepare_endpoint(job), digest="f" * 64)
    with pytest.raises(ArtifactError, match="has other weights on this node"):
        check_out(plan)


def test_a_draft_is_planned_by_version_and_digest_and_checked_like_the_model(job, model, root, artifacts):
    assert prepare_endpoint(job).draft is None and check_out_engine(prepare_endpoint(job), job.engine) is job.engine
    drafted = job.changed({"engine.speculation": {"name": "draft", "model": "artifact:whole@production"}})
    plan = prepare_endpoint(drafted)
    folder = check_out_engine(plan, drafted.engine).draft
    assert folder is not None
    assert (Path(folder) / "model.safetensors").read_bytes() == (root / "whole" / "model.safetensors").read_bytes()
    assert plan.draft == PlannedDraft(f"artifact:{artifacts.find('whole').ref}", find_model(folder).digest)
    with pytest.raises(ArtifactError, match="has other weights on this node"):
        changed = PlannedDraft(plan.draft.source, "f" * 64)
        check_out_engine(dataclasses.replace(plan, draft=changed), drafted.engine)
    other = tiny_model_folder(root / "other-vocabulary", vocab_size=280)
    with pytest.raises(ConfigError, match="has a vocabulary of 280"):
        prepare_endpoint(job.changed({"engine.speculation": {"name": "draft", "model": str(other)}}))
    with pytest.raises(ArtifactError, match="no such draft"):
        prepare_endpoint(job.changed({"engine.speculation": {"name": "draft", "model": "no such draft"}}))


@pytest.mark.parametrize(
    ("adapters", "found"),
    [
        ([{"artifact": "helpr"}], "did you mean `helper`"),
        ([{"artifact": "helper", "stage": "staging"}], "no version or stage `staging`"),
        ([{"artifact": "other"}], "was trained on `another-model` (000000000000)"),
        ([{"artifact": "whole"}], "`model.source: artifact:whole@production`"),
        ([{"artifact": "wide"}], "allowed: [32, rank], rank up to 512"),
    ],
)
def test_unservable_adapters_are_rejected(job, adapters, found):
    with pytest.raises(ArtifactError) as caught:
        prepare_endpoint(job.changed({"adapters": adapters, "initialize_stages": False}))
    assert found in str(caught.value)


def test_model_artifact_is_served_by_name_and_pinned_version(job, root, artifacts):
    plan = prepare_endpoint(job.changed({"model.source": "artifact:whole@production", "adapters": []}))
    assert (plan.model_name, plan.source) == ("whole", f"artifact:{artifacts.find('whole').ref}")
    served = check_out(plan)
    assert (served / "model.safetensors").read_bytes() == (root / "whole" / "model.safetensors").read_bytes()
    merged = prepare_endpoint(job.changed({"model.source": "artifact:helper@production", "adapters": []}))
    assert merged.model_name == "helper" and check_out(merged).name == merged.digest
    with pytest.raises(ArtifactError, match="was trained on"):
        prepare_endpoint(job.changed({"model.source": "artifact:whole"}))


def test_two_versions_under_one_name_are_rejected(job):
    twice = [{"artifact": "helper"}, {"artifact": "helper", "stage": "production"}]
    with pytest.raises(ConfigError, match="the name `helper` is already in use"):
        prepare_endpoint(job.changed({"adapters": twice}))


def test_more_adapters_than_max_adapters_are_rejected(job):
    for artifact in ("helper", "h*"):
        with pytest.raises(ConfigError, match="adapters: 1 exceed"):
            prepare_endpoint(job.changed({"engine.max_adapters": 0, "adapters": [{"artifact": artifact}]}))


def test_unknown_model_and_open_address_are_rejected(job, root):
    with pytest.raises(ArtifactError, match="no model"):
        prepare_endpoint(job.changed({"model.source": str(root)}))
    with pytest.raises(ConfigError, match="is open to other machines"):
        prepare_endpoint(job.changed({"http.host": "0.0.0.0"}))


def test_admin_keys_must_differ_from_api_keys(job, root):
    ours, theirs = root / "keys", root / "admin-keys"
    ours.write_text("one\ntwo\n")
    theirs.write_text("three\n")
    files = {"http.api_keys_file": str(ours), "http.admin_keys_file": str(theirs)}
    assert len(prepare_endpoint(job.changed(files)).admin_keys) == 1
    theirs.write_text("two\n")
    with pytest.raises(ConfigError, match=r"http\.admin_keys_file: .*`http\.api_keys_file`"):
        prepare_endpoint(job.changed(files))
    theirs.write_text("# none\n")
    with pytest.raises(ConfigError, match=r"http\.admin_keys_file: .* no key"):
        prepare_endpoint(job.changed(files))


@pytest.mark.parametrize(
    ("told", "found"),
    [
        ("models: [helper]", r"http\.admin_keys_file: key `ops` has models, which `/admin`"),
        ("requests_per_minute: 3", "has requests_per_minute"),
        ("model: helper", r"admin-keys\.yaml:1: keys\.0\.model"),
    ],
)
def test_admin_keys_have_hashes_too_and_no_limits(job, root, told, found):
    file = root / "admin-keys.yaml"
    changes = {"http.admin_keys_file": str(file)}
    file.write_text(f"keys: [{{name: ops, sha256: {'a' * 64}}}]\n")
    assert [key.name for key in prepare_endpoint(job.changed(changes)).admin_keys] == ["ops"]
    file.write_text(f"keys: [{{name: ops, sha256: {'a' * 64}, {told}}}]\n")
    with pytest.raises(ConfigError, match=found):
        prepare_endpoint(job.changed(changes))


def test_unsupported_model_is_rejected_before_loading(job):
    with pytest.raises(ConfigError, match=r"engine\.max_length: 2000 tokens .*LlamaForCausalLM"):
        prepare_endpoint(job.changed({"engine.max_length": 2000}))


@pytest.mark.parametrize(("kind", "found"), [("nothing-we-know", "cannot be loaded"), ("vit", "causal language model")])
def test_folder_without_a_causal_model_is_rejected(job, model, tmp_path, kind, found):
    folder = Path(shutil.copytree(model, tmp_path / "odd"))
    (folder / "config.json").write_text(json.dumps({"model_type": kind}))
    with pytest.raises(ArtifactError, match=found):
        prepare_endpoint(job.changed({"model.source": str(folder), "adapters": []}))


def test_resources_workers_is_rejected(job):
    with pytest.raises(ConfigError, match=r"resources\.workers: 2 "):
        prepare_endpoint(job.changed({"resources.workers": 2}))


def test_port_in_use_is_rejected(job):
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", job.http.port))
        taken.listen()
        with pytest.raises(CapacityError, match="cannot listen there: Address already in use"):
            prepare_endpoint(job)
    check_port(job.http.host, job.http.port)
    with pytest.raises(CapacityError, match="cannot listen there"):
        check_port("192.0.2.1", job.http.port)


def test_page_can_be_disabled(job):
    assert prepare_endpoint(job).page is True
    assert prepare_endpoint(job.changed({"http.page": False})).page is False


def test_trust_remote_code_is_rejected(job):
    with pytest.raises(ConfigError, match=r"model\.trust_remote_code"):
        prepare_endpoint(job.changed({"model.trust_remote_code": True}))


def test_merged_adapter_is_planned_as_a_model_at_its_stages_version(job, root, model, artifacts):
    merged = {"artifact": "helper", "stage": "production", "merged": True}
    plan = prepare_endpoint(job.changed({"adapters": [merged], "engine.max_adapters": 0}))
    own = plan.merged["helper"]
    assert plan.adapters == {}
    assert own.source == f"artifact:{artifacts.find('helper@production').ref}" and own.digest != plan.digest
    assert check_out(own).name == own.digest
    assert own.model_name == plan.model_name and own.served == ()


@pytest.mark.parametrize(
    ("adapter", "found"),
    [
        ({"artifact": "*", "merged": True}, "is a pattern, but `merged`"),
        ({"artifact": "helper", "merged": True, "canary": {}}, "`canary` does not support merged"),
    ],
)
def test_unmergeable_adapter_is_rejected_with_the_job(job, adapter, found):
    with pytest.raises(ConfigError) as caught:
        job.changed({"adapters": [adapter]})
    assert found in str(caught.value)


def test_merged_adapter_must_be_compatible_and_uniquely_named(job):
    merged = {"artifact": "helper", "stage": "production", "merged": True}
    with pytest.raises(ConfigError, match="the name `helper` is already in use"):
        prepare_endpoint(job.changed({"adapters": [merged, {"artifact": "helper"}]}))
    with pytest.raises(ArtifactError, match="was trained on `another-model`"):
        prepare_endpoint(job.changed({"adapters": [{"artifact": "other", "merged": True}]}))


def test_quantization_is_planned_where_supported(job, monkeypatch):
    monkeypatch.setattr(quantization, "is_installed", lambda name: True)
    assert prepare_endpoint(job).quantization is None
    assert prepare_endpoint(job.changed({"model.quantization": "int8"})).quantization == "int8"
    with pytest.raises(ConfigError, match="`nf4` has blocks of 64 weights"):
        prepare_endpoint(job.changed({"model.quantization": "nf4"}))
    monkeypatch.setattr(quantization, "is_installed", lambda name: False)
    with pytest.raises(ConfigError, match="needs the library `bitsandbytes`"):
        prepare_endpoint(job.changed({"model.quantization": "int8"}))


@pytest.mark.parametrize(
    "changes", [{"quantization": "int8"}, {"rope_scaling": {"rope_type": "linear", "factor": 2.0}}]
)
@pytest.mark.parametrize("engine", [{"name": "openai", "url": "http://x", "model": "m"}, {"name": "vllm"}])
def test_remote_weights_cannot_be_modified(job, changes, engine):
    changed = {f"model.{name}": value for name, value in changes.items()}
    with pytest.raises(ConfigError, match="needs local weights"):
        job.changed({"engine": engine, **changed})


@pytest.mark.parametrize("speculation", [{"name": "prompt_lookup"}, {"name": "draft", "model": "/nowhere"}])
def test_speculative_decoding_is_rejected_with_quantization(job, speculation):
    with pytest.raises(ConfigError, match="needs unquantized weights"):
        job.changed({"model.quantization": "int8", "engine.speculation": speculation})


def test_remote_engine_serves_no_merged_model(job):
    engine = {"name": "openai", "url": "http://x", "model": "m"}
    with pytest.raises(ConfigError, match="remote server's model"):
        job.changed({"engine": engine, "adapters": [{"artifact": "helper", "merged": True}]})


def test_remote_engine_is_planned_without_its_server(job, artifacts):
    engine = {"name": "openai", "url": "http://nowhere", "model": "m", "max_length": 512}
    plan = prepare_endpoint(job.changed({"engine": engine}))
    assert plan.adapters == {"helper": artifacts.find("helper@production").id}


def test_empty_model_has_its_dtype_and_stop_tokens(model):
    empty = load_empty_model(model, dtype="bfloat16")
    assert empty.dtype == torch.bfloat16 and empty.device.type == "meta"
    assert empty.name_or_path == str(model)
    assert get_stop_token_ids(empty, load_tokenizer(model)) == get_stop_token_ids(
        load_model(model, "float32"), load_tokenizer(model)
    )


def test_prequantized_draft_model_is_rejected(job, quantised_model):
    asked = {"engine.speculation": {"name": "draft", "model": str(quantised_model)}}
    with pytest.raises(ConfigError, match=r"engine\.speculation\S*: .*pre-quantized \(gptq\)"):
        prepare_endpoint(job.changed({**asked, "adapters": []}))


def test_prequantized_weights_are_rejected(job, quantised_model):
    with pytest.raises(ConfigError, match=r"pre-quantized \(gptq\)"):
        prepare_endpoint(job.changed({"model.source": str(quantised_model), "adapters": []}))


def test_sampling_defaults_survive_a_merge_and_are_turned_off_without_new_replicas(job, model, artifacts, tmp_path):
    config = shutil.copytree(model, tmp_path / "own") / "generation_config.json"
    config.write_text(json.dumps({"do_sample": True, "temperature": 0.6, "top_k": 20}))
    base = {"source": str(config.parent), "digest": find_model(str(model)).digest}
    adapter = artifacts.register("own", tiny_adapter_folder(model, tmp_path / "adapter", seed=7), base=base)
    artifacts.promote(adapter.ref, "production")
    job = job.changed({"model.source": "artifact:own@production", "adapters": []})
    plan = prepare_endpoint(job)
    assert plan.resolve_sampling_defaults() == {"temperature": 0.6, "top_k": 20}
    assert any("temperature 0.6, top_k 20" in line for line in describe_model(job, plan)[1])

    updated = prepare_models(job.changed({"http.generation_config": "ignore"}), previous=(job, {"": plan}))[""]
    assert updated.resolve_sampling_defaults() == {}
    assert updated != plan and updated.for_engines == plan.for_engines
