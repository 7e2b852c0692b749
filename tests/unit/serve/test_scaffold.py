"""The engine that `lmray new serve` proposes."""

from __future__ import annotations

import pytest
import yaml

from lmray.artifacts.artifact import Artifacts
from lmray.job import ServeJob
from lmray.models.loading.source import find_model
from lmray.on_ray.serve_state import check_address, suggest_address
from lmray.serve.access import check_access
from lmray.serve.scaffold import scaffold_serve_job
from lmray.storage.store import open_store
from lmray.teams.fine_tuned import FineTunedModel
from lmray.testing.tiny import tiny_adapter_folder
from tests.on_ray.test_serve_state import details, endpoint


@pytest.mark.parametrize(
    ("is_installed", "num_gpus", "extra", "engine"),
    [
        (True, 0, {}, "llama_cpp"),
        (False, 0, {}, "native"),
        (True, 1, {}, "native"),
        (True, 0, {"rope_scaling": {"rope_type": "linear", "factor": 2.0}}, "native"),
    ],
)
def test_llama_cpp_is_proposed_where_it_runs_and_there_is_no_gpu(
    tiny_model, tmp_path, monkeypatch, is_installed, num_gpus, extra, engine
):
    base = {"source": str(tiny_model), "digest": find_model(str(tiny_model)).digest, **extra}
    Artifacts(open_store()).register("faq", tiny_adapter_folder(tiny_model, tmp_path / "faq", seed=1), base=base)
    Artifacts(open_store()).register(FineTunedModel("tiny", "team").artifact, tmp_path / "faq", base=base)  # not shared
    (tmp_path / "llama-server").touch(0o755 if is_installed else 0o644)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr("torch.cuda.device_count", lambda: num_gpus)
    scaffold = scaffold_serve_job((), name="endpoint")
    job = yaml.safe_load(scaffold.text)
    assert job["engine"]["name"] == engine and job["adapters"] == [{"artifact": "faq"}]
    assert ("quantizes" in scaffold.text) == ("quantizes" in scaffold.findings[-1]) == (engine == "llama_cpp")
    assert job.get("resources", {}).get("gpus_per_worker", 0) == num_gpus
    assert ("`pip install vllm==" in scaffold.findings[-1]) == bool(num_gpus)


@pytest.mark.parametrize(
    ("num_gpus", "rank", "extra", "engine", "reason"),
    [
        (1, 4, {}, "vllm", "is installed"),
        (0, 4, {}, "native", "adapter"),
        (1, 65, {}, "native", "has rank 65"),
        (1, 4, {"rope_scaling": {"rope_type": "linear", "factor": 2.0}}, "native", "model.rope_scaling"),
    ],
)
def test_vllm_is_proposed_on_a_gpu_if_it_runs_model_and_adapters(
    tiny_model, tmp_path, monkeypatch, num_gpus, rank, extra, engine, reason
):
    base = {"source": str(tiny_model), "digest": find_model(str(tiny_model)).digest, **extra}
    adapter = tiny_adapter_folder(tiny_model, tmp_path / "faq", seed=1, r=rank)
    Artifacts(open_store()).register("faq", adapter, base=base)
    (tmp_path / "vllm").touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr("torch.cuda.device_count", lambda: num_gpus)
    scaffold = scaffold_serve_job((), name="endpoint")
    job = yaml.safe_load(scaffold.text)
    assert (job["engine"]["name"], job["adapters"]) == (engine, [{"artifact": "faq"}])
    assert reason in scaffold.findings[-1]


@pytest.mark.parametrize(
    ("name", "taken", "host", "prefix"),
    [("faq", "/", "127.0.0.1", "/faq"), ("faq", "/old", "::", "/"), ("old", "/old", "0.0.0.0", "/old")],
)
def test_job_for_a_cluster_with_an_endpoint_has_an_address_that_is_accepted(tiny_model, name, taken, host, prefix):
    Artifacts(open_store()).register("faq", tiny_model, base={}, kind="model")
    running = details(old=endpoint(taken)) | {"http_options": {"host": host, "port": 9000}}
    scaffold = scaffold_serve_job((), name=name, has_gpus=False, address=suggest_address(name, running))
    job = ServeJob.model_validate(yaml.safe_load(scaffold.text))
    assert (job.http.route_prefix, job.http.require_api_key) == (prefix, host != "127.0.0.1")
    check_address(job, running)
    check_access(job, is_running=True)
