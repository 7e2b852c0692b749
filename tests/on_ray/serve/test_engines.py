"""Model loading of an in-process replica for each kind of engine."""

from __future__ import annotations

import asyncio
import shutil

import pytest

from lmray.errors import UnsharedStoreError
from lmray.inference.engines.base import Request, SamplingParams
from lmray.job import ServeJob
from lmray.models.loading.load import get_stop_token_ids, load_model, load_tokenizer
from lmray.on_ray.serve import deployments
from lmray.on_ray.serve.gateways import Gateway
from lmray.on_ray.serve.replicas import EngineReplica
from lmray.serve.fleet.rolling_update import EndpointState
from lmray.testing.listening import listening
from tests.support.serving import prepare_endpoint
from tests.unit.inference.engines.vllm_server import NAME, VllmServer

pytestmark = pytest.mark.usefixtures("ray_cluster")  # a replica asks Ray for its GPUs

PROMPT, NUM_NEW = (5, 6, 7, 8, 9), 12


def answer(root, source, engine, **model) -> tuple[list[int], str]:
    """A replica's completion, and the module that runs its model."""
    fields = {"name": "endpoint", "model": {"source": str(source), "dtype": "float32", **model}}
    job = ServeJob.model_validate({**fields, "engine": engine, "http": {"port": 20219}, "storage": str(root)})

    async def main():
        replica = EngineReplica.__new__(EngineReplica)
        await replica.__init__(prepare_endpoint(job), job.engine, job.model.dtype, 1, 0)
        try:
            asked = Request("request", PROMPT, SamplingParams(NUM_NEW))
            events = [event async for several in replica.stream(asked) for event in several]
            ids = [event.token_id for event in events if event.token_id is not None]
            return ids, replica._live.stats()["forward"]
        finally:
            await replica._live.engine.close()

    return asyncio.run(main())


def test_replica_with_a_remote_engine_loads_no_weights(tiny_model, tmp_path):
    stops = get_stop_token_ids(load_model(tiny_model, "float32"), load_tokenizer(tiny_model))
    with listening(VllmServer(tiny_model, stops).app()) as url:
        engine = {"name": "openai", "url": url, "model": NAME, "max_length": 128, "max_batch_size": 2}
        found, forward = answer(tmp_path, tiny_model, engine)
    assert forward == f"openai: {NAME} at {url}"
    assert found == answer(tmp_path, tiny_model, {"name": "native", "max_length": 128})[0]


@pytest.mark.parametrize(("quantization", "layer"), [("nf4", "Linear4bit"), ("int8", "Linear8bitLt")])
def test_replica_loads_quantized_weights(wide_model, tmp_path, quantization, layer):
    pytest.importorskip("bitsandbytes", reason="needs bitsandbytes, of the extra `dev`")
    engine = {"name": "native", "max_length": 128}
    found, forward = answer(tmp_path, wide_model, engine, quantization=quantization)
    assert layer in forward
    assert len(found) > 1


def test_replicas_and_gateways_refuse_a_store_that_is_not_their_drivers(tiny_model, tmp_path, monkeypatch):
    monkeypatch.setattr(deployments, "find_head", lambda: None)
    monkeypatch.setattr(deployments, "has_spare_capacity", lambda needs: True)
    fields = {"name": "endpoint", "model": {"source": str(tiny_model)}, "engine": "native", "http": {"port": 20219}}
    fields |= {"resources": {"gpus_per_worker": 0}, "storage": str(tmp_path / "store")}

    def bind(**changes):
        """The arguments of the endpoint's gateways, and those of its replicas."""
        job = ServeJob.model_validate(fields | changes)
        serving = EndpointState(job, {"": prepare_endpoint(job)}, {"": 1})
        (group,) = serving.list_groups()
        gateways = deployments.build_gateway_application(serving, runtime_env={})
        return gateways._bound_deployment.init_args, deployments._bind_engines(group)._bound_deployment.init_args

    assert bind()[1][-1] is None, "a model from elsewhere needs no store"
    of_gateways, of_replicas = bind(adapters=["*"])
    shutil.rmtree(tmp_path / "store")  # as on a node that does not mount it

    with pytest.raises(UnsharedStoreError, match="gateway"):
        Gateway(*of_gateways).build_app()
    with pytest.raises(UnsharedStoreError, match="replica"):
        asyncio.run(EngineReplica.__new__(EngineReplica).__init__(*of_replicas))
