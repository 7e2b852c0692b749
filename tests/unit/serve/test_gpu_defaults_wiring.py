"""The defaults of a GPU from a job's file to its replicas, `lmray check` and `lmray gc`."""

from __future__ import annotations

from lmray.api.runner.checks import check_serve
from lmray.config import dump
from lmray.inference.engines._vllm.defaults import GIB, list_open_fields
from lmray.inference.engines._vllm.launch import prepare_compile_cache
from lmray.job import ServeJob
from lmray.scheduling.resources.hardware import Machine
from lmray.serve.fleet.rolling_update import EndpointState
from lmray.serve.prepare import prepare_models
from lmray.store.storage.cache_gc import survey_cache
from lmray.testing.listening import free_port
from tests.unit.serve.test_gpu_defaults import make_job


def test_open_fields_stay_open_in_a_stored_job():
    models = [{"name": "a", "model": {"source": "unread"}, "engine": {"name": "vllm", "max_length": 2048}}]
    job = make_job("unread", model=None, models=models)
    stored = ServeJob.model_validate(dump(job.changed({"name": job.name})))
    assert len(list_open_fields(stored.engine)) == 5
    assert list_open_fields(stored.models[0].engine) == ["max_batch_size", "max_adapters", "max_lora_rank", "max_loras"]

    written = job.changed({"engine": dump(job.engine), "models.0.engine": dump(job.models[0].engine)})
    assert not list_open_fields(written.engine)


def test_replicas_get_what_check_prints(tiny_model, monkeypatch):
    job = make_job(tiny_model, http={"port": free_port()})
    machines = [Machine("node", 8, 1, 99 * GIB, 79 * GIB, gpu_bfloat16=True)]
    monkeypatch.setattr("lmray.api.runner.checks.find_machines", lambda **_: machines)
    report = check_serve(job, cluster=False, examples=0)
    [group] = EndpointState(job, prepare_models(job), {"": 1}).list_groups()
    assert report.value["engine_defaults"].items() <= dump(group.job.engine).items()
    assert "max_batch_size 1024" in "".join(report.lines) and not report.value["warnings"]


def test_gc_knows_the_compile_cache(monkeypatch, tmp_path):
    monkeypatch.setenv("LMRAY_CACHE", str(tmp_path))
    monkeypatch.delenv("VLLM_CACHE_ROOT", raising=False)
    prepare_compile_cache("/model", None)
    assert [entry.is_in_use for entry in survey_cache().entries] == [True, True]
