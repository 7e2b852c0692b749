"""Without `--model`, the base model is that of the artifact, or one that suits the hardware.

Tiny models stand in for the defaults, in the cache of a Hub that is offline.
"""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import yaml
from huggingface_hub import constants

import lmray
from lmray.cli import ui
from lmray.common.units import human_bytes
from lmray.config import dump_written
from lmray.errors import ArtifactError
from lmray.models.default_models import (
    GIB,
    SMALL_MODEL,
    SMALL_TEACHER,
    TEXT_MODELS,
    VISION_MODELS,
    choose_for_gpu,
)
from lmray.models.loading.source import find_model
from lmray.new.model_choice import find_smallest_gpu
from lmray.scheduling.queue import NodeSpec
from lmray.scheduling.resources.hardware import Machine
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.store import open_store
from lmray.teams.fine_tuning.record import FineTuningRecord
from lmray.teams.records import Records
from lmray.testing.families import make_image_bytes, tiny_family_folder
from lmray.testing.jobs import write_jsonl
from lmray.testing.tiny import tiny_model_folder
from lmray.train.choices import choose_values
from tests.architecture.source import ROOT
from tests.pooling_models import save_model
from tests.unit.cli.test_remote import URL, cluster  # noqa: F401  a fixture

SMALL = SMALL_MODEL.source
LARGE = "Qwen/Qwen3-8B"
MEDIUM = "Qwen/Qwen3-4B-Instruct-2507"
SPEEDS = {"bfloat16": 1e14, "float32": 1e13}
ROWS = [{"prompt": f"question {number}", "completion": f"answer {number}"} for number in range(12)]
THINKING_TEMPLATE = (
    "{% for message in messages %}<|im_start|>{{ message.role }}\n"
    "{% if message.role == 'assistant' %}<think>{{ message.reasoning_content or '' }}</think>{% endif %}"
    "{{ message.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n"
    "{% if enable_thinking is defined and not enable_thinking %}<think></think>{% endif %}{% endif %}"
)


def make_node(gib, *, has_bfloat16=True, gpus=1):
    return Machine("node", 8, gpus, 64 * GIB, gib and int(gib * GIB), gpu_bfloat16=has_bfloat16, flops_per_s=SPEEDS)


@pytest.mark.parametrize(
    ("machines", "types", "overrides", "expected"),
    [
        ([make_node(79)], [], [], LARGE),
        ([make_node(22)], [], [], MEDIUM),
        ([make_node(14.5, has_bfloat16=False)], [], [], "Qwen/Qwen3-1.7B"),
        ([make_node(31.7, has_bfloat16=False)], ["V100"], [], MEDIUM),
        ([make_node(7.6)], [], [], "Qwen/Qwen3-0.6B"),
        ([make_node(3.8)], [], [], None),
        ([make_node(79), make_node(None)], [], [], None),
        ([make_node(79), make_node(22), make_node(None, gpus=0)], [], [], MEDIUM),
        ([make_node(79)], ["H100", "T4"], [], "Qwen/Qwen3-1.7B"),  # the autoscaler may add a T4
        ([make_node(44)], [], ["resources.gpus_per_worker=0.5"], MEDIUM),
        ([make_node(44)], [], ["model.dtype=float32"], MEDIUM),
    ],
)
def test_the_smallest_gpu_decides(machines, types, overrides, expected):
    gpu = find_smallest_gpu(machines, overrides, nodes=[NodeSpec(8, 1, accelerator_type=name) for name in types])
    model = choose_for_gpu(TEXT_MODELS, gpu.memory_bytes or 0, has_bfloat16=gpu.has_bfloat16)
    assert (model and model.source) == expected


def test_the_manual_lists_each_model_with_its_figures():
    page = (ROOT / "docs" / "models.md").read_text(encoding="utf-8")
    for model in (*TEXT_MODELS, *VISION_MODELS):
        limits = f"{model.min_gpu_gib:g} GiB | {model.min_gpu_gib_without_bfloat16:g} GiB"
        assert f"| `{model.source}` | {human_bytes(model.download_bytes)} | {limits} |" in page


def test_a_job_that_asks_for_no_gpu_sees_none():
    assert find_smallest_gpu([make_node(79)], ["resources.gpus_per_worker=0"]) is None


@pytest.fixture
def publish(tiny_model, tmp_path, monkeypatch):
    """Puts a model into the cache of the Hub, which has the small default already."""
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.chdir(tmp_path)
    write_jsonl(Path("faq.jsonl"), ROWS)

    def publish(source, folder=tiny_model, commit="0" * 40):
        repo = tmp_path / "hub" / f"models--{source.replace('/', '--')}"
        snapshot = shutil.copytree(folder, repo / "snapshots" / commit)
        if source in (LARGE, "Qwen/Qwen3-1.7B"):
            (snapshot / "chat_template.jinja").write_text(THINKING_TEMPLATE)
        (repo / "refs").mkdir(exist_ok=True)
        (repo / "refs" / "main").write_text(commit)

    publish(SMALL)
    return publish


@pytest.fixture
def h100(monkeypatch):
    """This machine has a GPU, and so has the cluster."""
    machine = make_node(79)
    monkeypatch.setattr("lmray.scheduling.resources.hardware.get_local_machine", lambda: machine)
    monkeypatch.setattr("lmray.on_ray.preflight.find_cluster_nodes", lambda: (NodeSpec(8, 1),))
    monkeypatch.setattr("lmray.on_ray.preflight.find_cluster_machines", lambda **_: (machine,))


def register(source, *, name="faq", kind="adapter", config="{}", **base):
    """Registers a version that was trained on `source`."""
    folder = Path(f"{name}-{kind}")
    folder.mkdir(exist_ok=True)
    for file in ("adapter_config.json", "config.json", "tokenizer_config.json", "model.safetensors"):
        (folder / file).write_text(config if file == "config.json" else "{}")
    model = find_model(str(source), weights=False) if "digest" not in base else None
    base = {"source": str(source), **({"revision": model.revision, "digest": model.digest} if model else {}), **base}
    return Artifacts(open_store()).register(name, folder, base=base, kind=kind)


def read_model(result):
    assert result.code == 0, result.err
    section = yaml.safe_load(result.out)["model"]
    return {"source": section} if isinstance(section, str) else section


def plan_model(result):
    """The section `model` with the plan's choices."""
    Path("job.yaml").write_text(result.out)
    return dump_written(choose_values(lmray.load("job.yaml")).model)


def test_on_cpus_the_default_is_for_trying_and_a_second_job_is_the_same(cli, publish):
    first = cli("new", "train", "faq.jsonl")
    assert read_model(first) == {"source": SMALL}
    assert all(fact in first.err for fact in ("for trying lmray", "little but English", "Apache-2.0", "256.6 MiB"))

    register(SMALL)
    assert cli("new", "train", "faq.jsonl").out == first.out


def test_on_a_gpu_the_choice_is_printed_and_thinks_only_if_the_data_does(cli, publish, h100):
    publish(LARGE)
    result = cli("new", "train", "faq.jsonl")
    assert read_model(result) == {"source": LARGE}
    assert plan_model(result) == {"source": LARGE, "chat_template_kwargs": {"enable_thinking": False}}
    assert f"{LARGE} (Apache-2.0, a download of 15.3 GiB)" in result.err and "for trying" not in result.err

    write_jsonl(Path("why.jsonl"), [*ROWS, {"prompt": "why?", "completion": "<think>hm</think>because"}])
    assert plan_model(cli("new", "train", "why.jsonl")) == {"source": LARGE}
    own = plan_model(cli("new", "train", "faq.jsonl", "model.chat_template=chatml"))
    assert own == {"source": LARGE, "chat_template": "chatml"}


@pytest.mark.integration
def test_full_fine_tuning_gets_a_model_whose_optimizer_state_fits(cli, publish, h100):
    publish(LARGE)
    publish("Qwen/Qwen3-1.7B")
    result = cli("new", "train", "faq.jsonl", "adapter=full")
    assert read_model(result)["source"] == "Qwen/Qwen3-1.7B" and "for full fine-tuning" in result.err


def test_a_named_model_needs_neither_the_default_nor_its_settings(cli, publish, h100, tiny_model):
    register("/gone", digest="0")
    result = cli("new", "train", "faq.jsonl", f"model.source={tiny_model}")
    assert read_model(result) == {"source": str(tiny_model)} and "Qwen" not in result.err


def test_an_unreachable_choice_is_an_error_and_not_another_model(cli, publish, h100):
    with pytest.raises(ArtifactError, match="cannot be reached") as raised:
        lmray.new_job("faq.jsonl")
    assert LARGE in raised.value.where

    result = cli("new", "train", "faq.jsonl")
    assert (result.code, result.out) == (2, "") and LARGE in result.err and "--model" in result.err


def test_on_a_cluster_its_gpus_and_its_store_count(cli, publish, h100, cluster):  # noqa: F811
    write_jsonl(Path("faq.jsonl"), ROWS)
    register("/gone", digest="0")  # in the laptop's store
    result = cli("new", "train", "faq.jsonl", "--address", URL)
    assert (result.code, result.out) == (2, "") and LARGE in result.err and "--model" in result.err


def test_an_accelerator_type_selects_among_mixed_gpus(cli, publish, cluster, monkeypatch):  # noqa: F811
    publish(LARGE)
    write_jsonl(Path("faq.jsonl"), ROWS)
    machines = {"H100": make_node(79), "L4": make_node(22)}
    nodes = [NodeSpec(8, 1, accelerator_type=name) for name in machines]

    def find_machines(resources, **_):
        return [machine for name, machine in machines.items() if resources.accelerator_type in (None, name)]

    monkeypatch.setattr("lmray.on_ray.preflight.find_cluster_nodes", lambda: nodes)
    monkeypatch.setattr("lmray.on_ray.preflight.find_cluster_machines", find_machines)
    result = cli("new", "train", "faq.jsonl", "resources.accelerator_type=H100", "--address", URL)
    assert read_model(result)["source"] == LARGE


def test_the_base_in_production_is_kept_with_its_settings_and_weights(cli, publish, tiny_model):
    publish(LARGE)
    served = register(LARGE, name="shop", chat_template_kwargs={"enable_thinking": False})
    Artifacts(open_store()).promote(served.ref, "production")
    register(tiny_model, name="shop")
    publish(LARGE, tiny_model_folder(Path("pushed"), seed=1), commit="1" * 40)

    result = cli("new", "train", "faq.jsonl", "output.artifact=shop")
    expected = {"source": LARGE, "revision": "0" * 40, "chat_template_kwargs": {"enable_thinking": False}}
    assert read_model(result) == expected
    assert "shop@production" in result.err and f"--model {tiny_model}" in result.err


def test_a_gpu_changes_no_base_and_a_pruned_model_leads_to_its_original(cli, publish, h100):
    publish(LARGE)
    dense = register(SMALL, name="ranks-dense")
    register(f"artifact:{dense.ref}", kind="model", digest="0")
    assert read_model(cli("new", "train", "faq.jsonl")) == {"source": SMALL}


def test_no_other_model_replaces_a_base_or_a_store_that_cannot_be_read(cli, publish, monkeypatch):
    register("/gone/model", digest="0")
    result = cli("new", "train", "faq.jsonl")
    assert result.code == 2 and all(fact in result.err for fact in ("/gone/model", "faq@", "--model"))

    def refuse(self, prefix):
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(FileStore, "_read_folder", refuse)
    result = cli("new", "train", "faq.jsonl", "--name", "other")
    assert result.code == 2 and "Permission denied" in result.err and "--model" in result.err


def test_a_base_that_cannot_do_the_job_is_replaced_with_a_warning(cli, publish, h100):
    vision = VISION_MODELS[0].source
    publish(vision, tiny_family_folder(Path("vision"), "qwen3_vl"))
    register(SMALL)
    Path("a.png").write_bytes(make_image_bytes(0))
    write_jsonl(Path("photos.jsonl"), [row | {"image": "a.png"} for row in ROWS])
    tiny = "model.vision.processor_kwargs.size={shortest_edge: 64, longest_edge: 64}"
    result = cli("new", "train", "photos.jsonl", tiny, "--name", "faq")
    assert read_model(result)["source"] == vision and "takes no images" in result.err

    register(SMALL, name="ranker", kind="model", config='{"architectures": ["BertForSequenceClassification"]}')
    publish(LARGE)
    result = cli("new", "train", "faq.jsonl", "--name", "ranker")
    assert read_model(result)["source"] == LARGE and "`rerank`" in result.err


def test_an_embedder_keeps_its_base_and_its_prompts(cli, publish):
    folder = save_model(Path("encoder").absolute(), "encoder")
    base = {"source": str(folder), "prompts": {"query": "query: "}}
    Artifacts(open_store()).register("faq", folder, base=base, kind="model")
    result = cli("new", "train", "faq.jsonl", "--embed")
    assert read_model(result) == {"source": str(folder), "prompts": {"query": "query: "}}


def test_a_pipeline_gets_a_teacher_that_does_not_think_and_keeps_its_student(cli, publish, h100):
    Path("doc.md").write_text("The red chair is in the hall.")

    def list_models():
        result = cli("new", "train", "--documents", "doc.md", "--name", "faq")
        Path("job.yaml").write_text(result.out)
        steps = lmray.load("job.yaml").steps
        return [steps[name].job.model.source for name in ("questions", "train")]

    publish(SMALL_TEACHER.source)
    refused = cli("new", "train", "--documents", "doc.md", "--name", "faq")
    assert (refused.code, refused.out) == (2, "") and MEDIUM in refused.err

    publish(MEDIUM)
    assert list_models() == [MEDIUM, MEDIUM]
    register(SMALL)
    assert list_models() == [MEDIUM, SMALL]


@pytest.fixture
def start_console(cli, monkeypatch):
    """Returns the job that `lmray ui` runs on a machine with one GPU."""
    jobs = []
    monkeypatch.setenv("RAY_ADDRESS", "")
    monkeypatch.setattr(ui, "announce_when_ready", lambda *_: None)
    monkeypatch.setattr(ui, "run_to_completion", jobs.append)
    monkeypatch.setattr(ui, "_count_gpus", lambda: 1)

    def start(*arguments):
        result = cli("ui", "--port", "8123", *arguments)
        assert result.code == 0, result.err
        return jobs.pop()

    return start


def test_the_console_leaves_half_of_its_only_gpu_to_training(cli, start_console, publish, h100, monkeypatch):
    refused = cli("ui", "--port", "8123", "engine.name=native")
    assert refused.code == 2 and LARGE in refused.err

    publish(LARGE)
    job = start_console("engine.name=vllm")
    assert (job.model.source, job.model.chat_template_kwargs) == (LARGE, {"enable_thinking": False})
    assert job.engine.arguments == ("--gpu-memory-utilization=0.46",)
    assert job.fine_tuning.job == {"resources": {"gpus_per_worker": 0.5}}
    own = start_console("engine.name=native", "fine_tuning.job.resources.gpus_per_worker=1")
    assert own.fine_tuning.job == {"resources": {"gpus_per_worker": 1}}

    publish(MEDIUM)
    smaller = replace(make_node(79), gpu_memory_bytes=44 * GIB)
    monkeypatch.setattr("lmray.scheduling.resources.hardware.get_local_machine", lambda: smaller)
    assert start_console("engine.name=native").model.source == MEDIUM


def test_the_console_keeps_the_base_of_its_last_job(start_console, publish, h100):
    publish(LARGE)
    records = Records(open_store(), ui.NAME, FineTuningRecord)
    for number, (source, status) in enumerate([(MEDIUM, "succeeded"), (SMALL, "succeeded"), ("/gone", "failed")]):
        fields = {"request": {"model": source, "training_file": "file-1"}, "template": {"model": {"source": source}}}
        id = f"ftjob-{number:028x}"
        records.add(FineTuningRecord(id=id, team="default", status=status, max_adapter_bytes=1, **fields))

    assert start_console("engine.name=native").model.source == SMALL
    assert start_console("engine.name=native", "name=second").model.source == LARGE


def test_a_pipeline_keeps_the_chat_settings_of_its_artifact(cli, publish):
    Path("doc.md").write_text("The red chair is in the hall.")
    publish(LARGE)
    register(LARGE, chat_template_kwargs={"enable_thinking": False})
    steps = yaml.safe_load(cli("new", "train", "faq.jsonl", "--documents", "doc.md", "--teacher", SMALL).out)["steps"]
    expected = {"source": LARGE, "chat_template_kwargs": {"enable_thinking": False}}
    assert steps["train"]["job"]["model"] == expected
