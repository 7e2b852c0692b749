"""The start of an endpoint: what its processes import, and its preflight in a child process."""

from __future__ import annotations

import pickle
from concurrent.futures import Future
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml

import lmray
from benchmarks.gateway.startup import run_endpoint
from lmray.config import dump
from lmray.errors import ArtifactError, CapacityError, ConfigError
from lmray.on_ray.serve import preflight
from tests.architecture.source import python
from tests.homes import make_home
from tests.on_ray.endpoints import ask
from tests.on_ray.local import BESIDE_OTHER_TESTS
from tests.support.serving import prepare_endpoint
from tests.unit.serve.stored_jobs import make_job

DRIVER_AND_GATEWAY = """
import pickle, sys
from pathlib import Path
import lmray.cli.demo, lmray.on_ray.serve.driver, lmray.on_ray.serve.endpoint

job, plan = pickle.loads(Path(sys.argv[1]).read_bytes())
assert "transformers" not in sys.modules, "the driver"

from fastapi.testclient import TestClient
from lmray.inference.engines.base import TokenEvent
from lmray.serve.http.build import ModelReplicas
from lmray.teams.app import build_endpoint_app

class Replicas:
    async def stream(self, request):
        yield TokenEvent(request.id, 70, "length")

    async def call_all(self, method, *arguments):
        return []

client = TestClient(build_endpoint_app([ModelReplicas(plan, Replicas(), {}, max_length=256, max_concurrent=1)]), base_url="http://127.0.0.1")
body = {"model": "adapter-0", "messages": [{"role": "user", "content": "hi"}], "max_tokens": 1}
client.post("/v1/chat/completions", json=body).raise_for_status()
print(*sorted({"torch", "peft"} & set(sys.modules)))
"""


@pytest.fixture
def job(tmp_path):
    return make_job(tmp_path, ("adapter-0",))


@pytest.fixture
def child(monkeypatch) -> Future:
    """The outcome of the preflight's child, for a driver without torch."""
    outcome: Future = Future()
    monkeypatch.setattr(preflight, "sys", SimpleNamespace(modules={}))
    monkeypatch.setattr(preflight, "start_in_subprocess", lambda *_: nullcontext(outcome))
    return outcome


def test_driver_and_gateway_import_no_torch(job, tmp_path):
    job = job.changed({"engine.speculation": "prompt_lookup"})
    (tmp_path / "planned").write_bytes(pickle.dumps((job, prepare_endpoint(job))))
    done = python(DRIVER_AND_GATEWAY, str(tmp_path / "planned"))
    assert (done.returncode, done.stdout.strip()) == (0, ""), done.stderr


def test_address_is_checked_before_anything_starts(job, child):
    with pytest.raises(ConfigError, match="api_keys_file"):
        preflight.start_preflight(job.changed({"http.host": "0.0.0.0"}), is_running=False).__enter__()


@pytest.mark.parametrize("fails", [False, True])
def test_error_of_the_preflight_takes_precedence(job, child, fails):
    child.set_exception(ArtifactError("model", "is gone")) if fails else child.set_result(None)
    with pytest.raises(ArtifactError if fails else CapacityError), preflight.start_preflight(job, is_running=False):
        raise CapacityError("replicas", "do not fit")


@pytest.mark.slow  # test_driver_and_gateway_import_no_torch is its quick twin
def test_only_the_replica_of_a_local_endpoint_has_torch(job, tmp_path, monkeypatch):
    for name, value in {"HOME": make_home(tmp_path / "home"), **BESIDE_OTHER_TESTS}.items():
        monkeypatch.setenv(name, value)
    (tmp_path / "serve.yaml").write_text(yaml.safe_dump(dump(job)), encoding="utf-8")
    with run_endpoint(tmp_path / "serve.yaml", Path(lmray.__file__).parents[1]) as startup:
        assert set(ask(startup.url, ("tiny", "adapter-0"))) == {"tiny", "adapter-0"}
    [name] = [process.name for process in startup.processes if process.has_torch]
    assert name.startswith(f"ServeReplica:{job.name}:tiny:") and name.endswith(":engine")
    assert [process.name for process in startup.processes if "monitor" in process.name or "IDLE" in process.name] == []
