"""The job that `lmray new serve` writes, and the engine that it gets where it runs."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest
import yaml
from peft import LoraConfig, get_peft_model

from lmray.config import Document, dump
from lmray.errors import ArtifactError, ConfigError
from lmray.inference.engines._vllm.installation import Installation
from lmray.inference.engines.auto import Auto
from lmray.job import ServeJob, decode_job
from lmray.job.stored import StoredJob, parse_stored_job, restore_job
from lmray.models.loading.load import load_model
from lmray.models.loading.source import find_model
from lmray.new.serve import scaffold_serve_job
from lmray.on_ray.dashboard.serve_state import check_address, suggest_address
from lmray.on_ray.serve import capacity
from lmray.scheduling.queue import Cluster, NodeSpec, count_cores
from lmray.serve.access import check_access
from lmray.serve.engine_choice import Availability, get_preferred_engine
from lmray.serve.fleet.rolling_update import EndpointState
from lmray.serve.fleet.stages import record_last_served
from lmray.serve.key_store import KeyStore, StoredKey
from lmray.serve.prepare import plan_promotion, prepare_models
from lmray.serve.summary import describe_model
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.teams.fine_tuned import FineTunedModel
from lmray.testing.tiny import tiny_adapter_folder, tiny_model_folder
from tests.on_ray.test_serve_state import details, endpoint
from tests.pooling_models import save_model

CPUS = (NodeSpec(6),)
GPUS = (NodeSpec(0), NodeSpec(96, 8, accelerator_type="H100"))
SCALED = {"rope_scaling": {"rope_type": "linear", "factor": 2.0}}


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Makes these programs the only ones of this machine."""

    def install(*programs: str) -> None:
        for name in ("vllm", "llama-server"):
            (tmp_path / name).touch()
            (tmp_path / name).chmod(0o755 if name in programs else 0o644)

    monkeypatch.setenv("PATH", str(tmp_path))
    return install


def register(model, folder, rank=4, **extra) -> None:
    base = {"source": str(model), "digest": find_model(str(model)).digest, **extra}
    adapter = tiny_adapter_folder(model, folder / "faq", seed=1, r=rank)
    Artifacts(open_store()).register("faq", adapter, base=base)
    Artifacts(open_store()).register(FineTunedModel("tiny", "team").artifact, adapter, base=base)  # not shared


def generate(nodes, changes=None) -> ServeJob:
    """The generated job as it arrives on `nodes`: dumped and read again."""
    job = ServeJob.model_validate(yaml.safe_load(scaffold_serve_job((), name="endpoint").text))
    return job.changed({"resources.gpus_per_worker": "auto", **(changes or {})}).resolve_gpus(Cluster(nodes))


def list_engines(job, plans):
    return [group.job.engine for group in EndpointState(job, plans, dict.fromkeys(plans, 1)).list_groups()]


@pytest.mark.parametrize(
    ("gguf_type", "nodes", "on_nodes", "extra", "engine", "reason"),
    [
        ("", GPUS, "vllm", {}, "vllm", "have vLLM"),
        ("q8_0", GPUS, "vllm", {"rank": 65}, "vllm", "have vLLM"),
        ("q8_0", GPUS, "llama-server", {}, "native", "`pip install vllm=="),
        ("", GPUS, "vllm", SCALED, "native", "model.rope_scaling"),
        ("", CPUS, "vllm", {}, "native", "no GPU"),
        ("", CPUS, "llama-server", {}, "native", "no GPU"),  # the file does not say that it quantizes
        ("q8_0", CPUS, "llama-server", {}, "llama_cpp", "have llama.cpp"),
        ("q8_0", CPUS, "llama-server", SCALED, "native", "model.rope_scaling"),
        ("q8_0", CPUS, "", {}, "native", "not installed"),
    ],
)
def test_engine_is_chosen_where_the_job_runs(
    tiny_model, tmp_path, install, gguf_type, nodes, on_nodes, extra, engine, reason
):
    register(tiny_model, tmp_path, **extra)
    job = generate(nodes, {"engine.gguf_type": gguf_type} if gguf_type else {})
    install(on_nodes)

    plans = prepare_models(job, is_running=True, nodes=nodes)

    assert [one.name for one in list_engines(job, plans)] == [engine]
    assert list(plans[""].adapters) == ["faq"]
    assert plans[""].supports_images == (engine != "llama_cpp")
    assert reason in "".join(describe_model(job, plans[""])[1])


@pytest.mark.parametrize("address", [None, ("127.0.0.1", 8000, "/")])
def test_an_endpoint_that_has_keys_requires_them(tiny_model, tmp_path, install, address):
    register(tiny_model, tmp_path)
    KeyStore(open_store(), "closed").add(StoredKey(name="app", sha256="a" * 64, created=datetime.now(UTC)))

    for name, is_required in (("closed", True), ("open", False)):
        text = scaffold_serve_job((), name=name, address=address).text
        assert ServeJob.model_validate(yaml.safe_load(text)).http.require_api_key == (is_required or None)


def test_vllms_rank_grows_with_a_promotion_and_does_not_shrink_at_a_resume(tiny_model, tmp_path, install):
    install("vllm")
    registry = Artifacts(open_store())
    register(tiny_model, tmp_path)
    registry.promote("faq", "production")
    job = generate(GPUS)
    plans = prepare_models(job, is_running=True, nodes=GPUS)
    record_last_served(EndpointState(job, plans, {"": 1}))
    register(tiny_model, tmp_path / "second", rank=65)
    second = registry.promote("faq", "production")

    resumed = prepare_models(job, is_running=True, is_resumed=True, nodes=GPUS)
    assert resumed[""].adapters == plans[""].adapters and list_engines(job, resumed) == list_engines(job, plans)

    promoted = plan_promotion(job, resumed, resumed[""].model_name, f"artifact:{second.ref}")
    [engine] = list_engines(job, promoted)
    assert (engine.name, engine.max_lora_rank, promoted[""].adapters) == ("vllm", 128, {"faq": second.id})


def test_plan_names_the_adapter_that_vllm_cannot_run(tiny_model, tmp_path, install):
    register(tiny_model, tmp_path, rank=9)
    install("vllm")
    choice = prepare_models(generate(GPUS, {"engine.max_lora_rank": 8}), is_running=True, nodes=GPUS)[""].engine_choice
    assert choice.engine.name == "native" and "adapter `faq`: has rank 9" in choice.reason


@pytest.mark.filterwarnings("ignore:Model has `tie_word_embeddings=True`")
def test_checks_are_for_the_release_on_each_node(tiny_model, tmp_path, install):
    adapter = tmp_path / "faq"
    config = LoraConfig(target_modules=["q_proj", "lm_head"], task_type="CAUSAL_LM", init_lora_weights=False)
    get_peft_model(load_model(tiny_model, "float32"), config).save_pretrained(adapter, save_embedding_layers=False)
    (adapter / "README.md").unlink()
    base = {"source": str(tiny_model), "digest": find_model(str(tiny_model)).digest}
    Artifacts(open_store()).register("faq", adapter, base=base)

    def plan(engine, *versions):
        nodes = Availability(installations=tuple(Installation(("vllm",), tmp_path, one) for one in versions))
        return prepare_models(generate(GPUS, {"engine": engine}), is_running=True, nodes=GPUS, installed={"": nodes})[
            ""
        ]

    assert plan("auto", "0.32.0").engine_choice.engine.name == "vllm"
    assert "lm_head" in plan("auto", "0.32.0", "0.36.0").engine_choice.reason
    with pytest.raises(ArtifactError, match="lm_head"):
        plan("vllm", "0.36.0")


def test_sizes_are_the_chosen_engines_unless_the_job_sets_them(tmp_path, install):
    register(tiny_model_folder(tmp_path / "long", max_position_embeddings=8192), tmp_path)
    install("vllm")
    cases = [(GPUS, {}, (1024, 8192)), (CPUS, {}, (32, 4096)), (GPUS, {"engine.max_length": 4096}, (1024, 4096))]
    for nodes, changes, sizes in cases:
        job = generate(nodes, changes)
        [engine] = list_engines(job, prepare_models(job, is_running=True, nodes=nodes))
        assert (engine.max_batch_size, engine.max_length) == sizes


def test_promotions_and_batches_keep_vllm_on_a_head_without_it(tiny_model, install):
    registry = Artifacts(open_store())
    version = registry.register("faq", tiny_model, base={}, kind="model")
    job = generate(GPUS, {"fine_tuning": {}})
    plans = prepare_models(job, is_running=True, nodes=GPUS, installed={"": Availability()})

    promoted = plan_promotion(job, plans, "faq", f"artifact:{version.ref}")

    assert list_engines(job, promoted) == list_engines(job, plans)
    tuning = promoted[""].fine_tuning
    assert tuning.batch_jobs["faq"]["engine"]["name"] == "vllm"
    assert tuning.bases["faq"].templates["supervised"]["resources"] == {"gpus_per_worker": 1}


def test_each_of_several_models_gets_its_own_engine(tiny_model, tmp_path, install):
    install("vllm")
    sources = {"chat": tiny_model, "embed": save_model(tmp_path / "encoder", "encoder")}
    on_gpus = [{"name": name, "model": {"source": str(source)}} for name, source in sources.items()]
    on_cpus = [entry | {"name": f"{entry['name']}-cpu", "resources": {}} for entry in on_gpus]
    tree = {"name": "all", "models": on_gpus + on_cpus, "resources": {"gpus_per_worker": 1}}
    job = ServeJob.model_validate(tree)
    engines = list_engines(job, prepare_models(job, is_running=True, nodes=GPUS))
    assert [engine.name for engine in engines] == ["vllm", "vllm", "native", "pooling"]


def test_a_fraction_of_a_gpu_needs_vllm(tiny_model, tmp_path, install):
    register(tiny_model, tmp_path)
    with pytest.raises(ConfigError, match=r"gpus_per_worker.*not installed"):
        prepare_models(generate(GPUS, {"resources.gpus_per_worker": 0.5}), is_running=True, nodes=GPUS)


@pytest.mark.parametrize("section", [{"engine": {"max_prefill_tokens": 64}}, {"engine": "native"}])
def test_jobs_that_ask_for_the_built_in_engine_keep_it_and_are_told_of_vllm(tiny_model, install, section):
    install("vllm")
    tree = {"name": "old", "model": {"source": str(tiny_model)}, "resources": {"gpus_per_worker": 1}}
    job = ServeJob.model_validate(tree | section)
    plans = prepare_models(job, is_running=True, nodes=GPUS)
    assert list_engines(job, plans) == [job.engine]
    assert "does not use vLLM" in "".join(describe_model(job, plans[""])[1])


GENERATED_BY_0_5 = """
kind: serve
name: endpoint
model: {source: "artifact:faq@production"}
adapters:
  - {artifact: faq, stage: production}
initialize_stages: true
engine:
  name: best_available
resources: {gpus_per_worker: auto}
cpu_fraction: 0.5
http:
  port: 8000
  refuse_when_starved: true
  separate_reasoning: true
autoscaling:
  min_replicas: 1
  max_replicas: 1
"""


def test_three_lines_are_the_job_that_the_last_release_generated(tiny_model, tmp_path, install):
    register(tiny_model, tmp_path)
    install("llama-server")
    text = scaffold_serve_job([], name="endpoint", address=("127.0.0.1", 8000, "/")).text
    assert yaml.safe_load(text) == {"kind": "serve", "name": "endpoint", "model": "artifact:faq"}

    job = ServeJob.model_validate(yaml.safe_load(text)).changed({"resources.gpus_per_worker": "auto"})
    generated = ServeJob.model_validate(yaml.safe_load(GENERATED_BY_0_5))
    assert (job.model, job.adapters) == (generated.model, generated.adapters)
    assert dump(job.changed({"model": "artifact:faq@production"})) == dump(generated)

    job = job.resolve_gpus(Cluster(CPUS))
    plan = prepare_models(job, is_running=True, nodes=CPUS)[""]
    assert list(plan.adapters) == ["faq"] and not plan.merged
    chosen = [line.split()[1] for line in describe_model(job, plan)[1] if line.startswith("chosen")]
    assert chosen == ["adapters:", "engine.max_length:"]


@pytest.mark.parametrize(
    ("fields", "source", "adapters"),
    [
        ({"model": "artifact:faq@staging"}, "artifact:faq@staging", [("faq", "staging")]),
        ({"model": "artifact:faq", "adapters": []}, "artifact:faq", []),
        ({"model": "artifact:faq", "adapters": "other"}, "artifact:faq", [("other", None)]),
        ({"model": "artifact:faq", "adapters": "faq@staging"}, "artifact:faq@staging", [("faq", "staging")]),
        ({"model": "artifact:faq", "engine": {"max_adapters": 0}}, "artifact:faq@production", []),
        ({"models": [{"name": "faq", "model": "artifact:faq"}]}, "artifact:faq@production", [("faq", "production")]),
        ({"models": [{"name": "chat", "model": "artifact:faq"}]}, "artifact:faq@production", []),
    ],
)
def test_written_values_win_over_the_stage_and_the_own_adapter(fields, source, adapters):
    job = ServeJob.model_validate({"name": "e", **fields})
    stored = StoredJob.from_job(job)
    for copy in (job, ServeJob.model_validate(dump(job)), restore_job(ServeJob, stored, Document("job", {}))):
        [one] = copy.split().values()
        assert (one.model.source, [(entry.artifact, entry.stage) for entry in one.adapters]) == (source, adapters)


def test_stored_endpoint_of_the_last_release_resumes_as_it_ran():
    engine = {"name": "auto", "max_batch_size": 32, "max_adapters": 16, "max_length": 2048, "max_prefill_tokens": 512}
    record = {"kind": "serve", "name": "e", "model": {"source": "artifact:faq"}, "adapters": [], "engine": engine}
    job = restore_job(ServeJob, parse_stored_job(yaml.safe_dump(record), "job.yaml"), Document("job.yaml", {}))

    assert (job.model.source, job.adapters) == ("artifact:faq", ())
    assert job.engine == Auto() and get_preferred_engine(job) is None
    assert not job.initialize_stages and not job.http.separate_reasoning and not job.http.refuse_when_starved
    assert job.cpu_fraction == 1.0


@pytest.mark.parametrize(
    "tree",
    [
        {"kind": "generate", "data": "rows.jsonl", "engine": {"gguf_type": "q8_0"}},
        {"kind": "serve", "engine": {"gguf_type": "q8_0", "torch_compile": True}},
    ],
)
def test_field_for_another_engine_is_refused_where_the_built_in_one_runs(tree):
    with pytest.raises(ConfigError, match=r"engine\.gguf_type"):
        decode_job(Document("job", {"name": "e", "model": "a/b", **tree}))


def test_replicas_leave_cores_to_jobs_on_a_cluster(tiny_model, tmp_path, monkeypatch):
    register(tiny_model, tmp_path)
    for nodes, max_replicas, num_cpus in [(CPUS, 1, 3), (CPUS, 3, 1), (GPUS, 4, 12)]:
        job = generate(nodes, {"autoscaling.max_replicas": max_replicas})
        monkeypatch.setattr(capacity, "is_local_ray", lambda: False)
        assert capacity.share_cores(job, nodes)[""] == count_cores(job.request_resources(), nodes) == num_cpus

    monkeypatch.setattr(capacity, "is_local_ray", lambda: True)
    assert capacity.share_cores(generate(CPUS), CPUS) == {"": 6}


@pytest.mark.parametrize(
    ("name", "taken", "host", "prefix"),
    [("faq", "/", "127.0.0.1", "/faq"), ("faq", "/old", "::", "/"), ("old", "/old", "0.0.0.0", "/old")],
)
def test_job_for_a_cluster_with_an_endpoint_has_an_address_that_is_accepted(tiny_model, name, taken, host, prefix):
    Artifacts(open_store()).register("faq", tiny_model, base={}, kind="model")
    running = details(old=endpoint(taken)) | {"http_options": {"host": host, "port": 9000}}
    scaffold = scaffold_serve_job((), name=name, address=suggest_address(name, running))
    job = ServeJob.model_validate(yaml.safe_load(scaffold.text))
    assert (job.http.route_prefix, job.http.require_api_key) == (prefix, None if host == "127.0.0.1" else True)
    check_address(job, running)
    check_access(job, is_running=True)
