"""What a replica's other node starts, with a vLLM that ends at once. tests/vllm/test_nodes.py has a real one."""

import asyncio
import json

import pytest

from lmray.inference.engines.base import LOOPBACK, Placement
from lmray.inference.engines.vllm import Vllm
from lmray.job import ServeJob
from lmray.on_ray.serve import followers
from tests.support.serving import prepare_endpoint
from tests.unit.inference.engines import vllm_command

pytestmark = pytest.mark.integration


class Plugin(Vllm):
    def start_headless(self, placement, model, *, threads):
        return super().start_headless(placement, model, threads=threads + 1)


@pytest.mark.parametrize(("engine_class", "threads"), [(Vllm, "1"), (Plugin, "2")])
def test_follower_starts_the_headless_server_of_its_engine(tiny_model, tmp_path, monkeypatch, engine_class, threads):
    monkeypatch.setattr(followers, "hide_unassigned_gpus", lambda: None)
    monkeypatch.setattr("ray.util.get_node_ip_address", lambda: LOOPBACK)
    monkeypatch.setenv("FAKE_VLLM_NOTES", str(tmp_path / "notes.json"))
    monkeypatch.setenv("FAKE_VLLM_FAILS", "the first node is gone")
    job = ServeJob.model_validate({"name": "s", "model": {"source": str(tiny_model)}, "engine": "native"})
    follower = followers.Follower(prepare_endpoint(job, is_running=True).for_engines)
    engine = engine_class(python=str(vllm_command.install(tmp_path / "environment")), nnodes=2)
    placement = Placement(node_rank=1, master_addr=LOOPBACK, master_port=7)

    assert "the first node is gone" in asyncio.run(follower.run(engine, placement, dtype="float32", num_cpus=1))
    notes = json.loads((tmp_path / "notes.json").read_text())
    assert "--nnodes 2 --node-rank 1" in " ".join(notes["arguments"])
    assert "--headless" in notes["arguments"]
    assert notes["environment"]["OMP_NUM_THREADS"] == threads
