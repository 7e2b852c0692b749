"""An evaluation on `evaluate.engine`: the results of one without it, and what the plan refuses."""

from __future__ import annotations

import pytest

from lmray.config import Document, decode
from lmray.errors import ArtifactError, ConfigError, RemoteError
from lmray.evaluate import program
from lmray.evaluate.engine import EngineRunner
from lmray.inference.engines.base import SamplingParams
from lmray.inference.engines.native import Native
from lmray.inference.engines.openai import Openai
from lmray.job import EvaluateJob
from lmray.models.loading.opened import OpenedModel
from lmray.testing.families import tiny_family_folder
from lmray.testing.jobs import write_jsonl
from lmray.testing.listening import listening
from lmray.testing.tiny import tiny_adapter_folder
from tests.unit.evaluate.parity import assert_same_results, run
from tests.unit.evaluate.plain_vision import write_image_rows
from tests.unit.inference.engines.vllm_server import NAME, VllmServer

RETENTION = {"name": "retention", "max_length": 24, "max_sequences": 2}
NATIVE = {"name": "native", "max_length": 200, "max_batch_size": 3}
REMOTE = {"name": "openai", "url": "http://127.0.0.1:1", "model": NAME, "max_length": 200}


@pytest.fixture(scope="module")
def adapters(tiny_model, tmp_path_factory) -> list[str]:
    return [str(tiny_adapter_folder(tiny_model, tmp_path_factory.mktemp("adapter"), seed=seed)) for seed in (1, 2)]


@pytest.fixture
def job(tiny_model, adapters, tmp_path):
    rows = [{"prompt": f"say {n}" * n, "completion": "赤", "choices": ["赤", "twenty-two"]} for n in range(1, 9)]
    tree = {
        "kind": "evaluate",
        "name": "plain",
        "model": {"source": str(tiny_model), "dtype": "float32"},
        "data": {"train": [{"source": str(write_jsonl(tmp_path / "rows.jsonl", rows))}], "eval": {"split": 0.5}},
        "targets": [
            {"label": "a", "adapter": adapters[0]},
            {"label": "base"},
            {"label": "b", "adapter": adapters[1], "num_fewshot": 1},
        ],
        "evaluate": {"tasks": ["loss", "f1", "multiple_choice", RETENTION], "max_new_tokens": 4},
    }
    tree["data"]["max_length"] = 128
    return decode(EvaluateJob, Document("test", tree))


def record_starts(monkeypatch, config) -> list[str]:
    """The device of the model of each start of the engine `config`."""
    devices, start = [], config.start

    def record(self, model, **options):
        devices.append(model.device.type)
        return start(self, model, **options)

    monkeypatch.setattr(config, "start", record)
    return devices


def test_a_server_gives_the_same_results_with_one_start_and_no_local_weights(job, tiny_model, tmp_path, monkeypatch):
    expected = run(job, tmp_path)
    server, starts = VllmServer(tiny_model, (2,), max_length=200, max_adapters=1), record_starts(monkeypatch, Openai)
    monkeypatch.delattr(OpenedModel, "load_weights")
    with listening(server.app()) as url:
        found = run(job.changed({"name": "remote", "evaluate.engine": REMOTE | {"url": url}}), tmp_path)
    assert_same_results(found, expected)
    assert starts == ["meta"]


def test_a_resumed_evaluation_on_the_native_engine_repeats_nothing(job, tmp_path, monkeypatch):
    expected, starts = run(job, tmp_path), record_starts(monkeypatch, Native)
    job = job.changed({"name": "native", "evaluate.engine": NATIVE})
    with monkeypatch.context() as patch, pytest.raises(NameError):
        patch.delattr(program, "judge_targets")  # fails after the last target
        run(job, tmp_path)
    assert_same_results(run(job, tmp_path), expected)
    assert starts == ["cpu"]


def test_images_go_to_the_server(job, tmp_path):
    model, sources = tiny_family_folder(tmp_path / "vlm", "idefics3"), [{"source": str(write_image_rows(tmp_path))}]
    data = {"train": sources, "eval": {"sources": sources, "split": None}, "max_length": 512}
    changes = {"model.source": str(model), "data": data, "targets": [{"label": "base"}]}
    job = job.changed(changes | {"evaluate.tasks": ["loss", "f1", "multiple_choice"]})
    with listening(VllmServer(model, (2,), max_length=512).app()) as url:
        engine = REMOTE | {"url": url, "max_length": 512}
        found = run(job.changed({"name": "remote", "evaluate.engine": engine}), tmp_path)
    assert_same_results(found, run(job, tmp_path))
    with pytest.raises(ConfigError, match="`openai` does not take images"):
        program.prepare_evaluation(
            job.changed({"evaluate.tasks": ["f1"], "evaluate.engine": engine | {"tokens": "text"}})
        )


@pytest.mark.parametrize("task", ["loss", "f1", "multiple_choice", RETENTION])
def test_the_plan_names_the_length_of_the_longest_request(job, tmp_path, monkeypatch, task):
    job = job.changed({"evaluate.tasks": [task], "evaluate.engine": NATIVE | {"max_length": 16}})
    with pytest.raises(ConfigError, match=r"evaluate\.engine\.max_length: is 16") as caught:
        program.prepare_evaluation(job)
    needed, lengths = int(str(caught.value.hint).strip("`").rpartition("=")[2]), []

    def submit_all(self, inputs, read, progress):
        requests = list(inputs)
        lengths.extend(len(ids) + max(sampling.max_tokens, 1) for ids, sampling, _ in requests)
        return [[3] if sampling.max_tokens else (1.0, 1) for _, sampling, _ in requests]

    monkeypatch.setattr(EngineRunner, "_submit_all", submit_all)
    run(job.changed({"evaluate.engine.max_length": needed}), tmp_path)
    assert max(lengths) == needed


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"evaluate.tasks": ["loss", "decode_speed"]}, "`decode_speed` runs the model itself"),
        ({"evaluate.tasks": ["refusals"]}, "`refusals` runs the model itself"),
        ({"evaluate.engine.tokens": "text"}, "`loss` needs log-probabilities"),
        ({"model.quantization": "nf4"}, "`model.quantization` needs local weights"),
        ({"targets": [{"label": "other", "model": "owner/other"}]}, "target `other` has its own `model`"),
    ],
)
def test_what_an_engine_cannot_run_is_refused_by_name(job, changes, problem):
    with pytest.raises(ConfigError, match=problem):
        job.changed({"evaluate.engine": REMOTE} | changes)


def test_the_engine_checks_model_and_adapters_before_it_starts(job, tiny_model, quantised_model, tmp_path):
    job = job.changed({"evaluate.engine": REMOTE})
    program.prepare_evaluation(job.changed({"model.source": str(quantised_model)}))  # the server reads it as it is
    with pytest.raises(ConfigError, match=r"evaluate\.engine\.max_length: 99999 tokens exceed"):
        program.prepare_evaluation(job.changed({"evaluate.engine.max_length": 99999}))
    config = tiny_adapter_folder(tiny_model, tmp_path / "dora", seed=1) / "adapter_config.json"
    config.write_text(config.read_text().replace('"use_dora": false', '"use_dora": true'))
    with pytest.raises(ArtifactError, match="use_dora"):
        program.prepare_evaluation(job.changed({"targets": [{"label": "dora", "adapter": str(config.parent)}]}))


def test_a_server_without_prompt_logprobs_fails_the_loss(job, tiny_model, tmp_path, monkeypatch):
    server = VllmServer(tiny_model, (2,), max_length=200)
    monkeypatch.setattr("lmray.evaluate.engine.SCORING", SamplingParams(max_tokens=0))
    with listening(server.app()) as url, pytest.raises(RemoteError, match="no prompt log-probabilities"):
        run(job.changed({"evaluate.engine": REMOTE | {"url": url}}), tmp_path)
