"""Request routing to Ray Serve replicas. Needs no cluster."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import aclosing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from ray.exceptions import ActorDiedError
from ray.serve._private.common import (
    DeploymentHandleSource,
    DeploymentID,
    ReplicaID,
    RequestMetadata,
    RunningReplicaInfo,
)
from ray.serve._private.request_router.common import PendingRequest
from ray.serve.exceptions import BackPressureError
from ray.serve.request_router import RunningReplica

from lmray.errors import CapacityError, RemoteError
from lmray.inference.engines.base import Request, SamplingParams, TokenEvent
from lmray.inference.engines.openai import Openai
from lmray.job import ServeJob
from lmray.models.vision.image import Image
from lmray.on_ray.serve import pending_loads
from lmray.on_ray.serve.deployments import SPARE_SLOTS, compute_engine_version
from lmray.on_ray.serve.handles import RoutedReplicas
from lmray.on_ray.serve.pending_loads import PendingLoad
from lmray.on_ray.serve.routing import AdapterRouter
from lmray.scheduling.placement import PREFIX_TOKENS
from lmray.testing.listening import free_port
from tests.support.serving import prepare_endpoint

ROWS = 4
ENGINE = DeploymentID("engine", "endpoint")


class Replica(RunningReplica):
    """A fake replica with `load` ongoing calls."""

    def __init__(self, name: str, load: int):
        self.load = load
        self._replica_info = RunningReplicaInfo(ReplicaID(name, ENGINE), None, None, None, name, 2 * ROWS + SPARE_SLOTS)

    def update_replica_info(self, replica_info: RunningReplicaInfo) -> None:
        self._replica_info = replica_info

    async def get_queue_len(self, *, deadline_s: float) -> int:
        return self.load


ADAPTED = Request("r", (1,), SamplingParams(max_tokens=1), "helper@1")


def chosen(
    request: Request = ADAPTED, internal: str = "r", waits: dict[str, int] | None = None, /, **loads: int
) -> str | None:
    """The replica that a request is routed to; None if it queues. `waits`: replica -> requests that wait there for an
    adapter to load."""

    async def main() -> str | None:
        router = AdapterRouter(ENGINE, DeploymentHandleSource.REPLICA, use_replica_queue_len_cache=True)
        router.initialize_state(batch_size=ROWS, light=2)
        router.update_replicas([Replica(name, load) for name, load in loads.items()])
        pending_loads.COUNTS.update(waits or {})
        told = RequestMetadata(request_id=internal, internal_request_id=internal)
        pending = PendingRequest([request], {}, told)
        for candidates in await router.choose_replicas(list(router.curr_replicas.values()), pending):
            if (found := await router._select_from_candidate_replicas(candidates, 0)) is not None:
                return found.replica_id.unique_id
        return None

    return asyncio.run(main())


def test_requests_do_not_take_broadcast_slots():
    assert chosen(full=ROWS) is chosen(full=ROWS + 1) is None
    assert chosen(full=ROWS, free=ROWS - 1) == "free"


@pytest.mark.parametrize(
    ("num_waiting", "load", "replica"),
    [
        (2, ROWS + 1, "full"),
        (2, ROWS + 2, None),
        (99, 2 * ROWS - 1, "full"),
        (99, 2 * ROWS, None),
    ],
)
def test_requests_waiting_for_an_adapter_free_their_batch_slots(monkeypatch, num_waiting, load, replica):
    """Up to one extra batch."""
    monkeypatch.setattr(pending_loads, "COUNTS", Counter())
    assert chosen(ADAPTED, "r", {"full": num_waiting}, full=load) == replica
    assert chosen(other=ROWS) is None


def test_pending_load_is_counted_until_first_token_or_end():
    seen: list[dict[str, int]] = []
    first, second = PendingLoad("a"), [TokenEvent("r", 1)]

    async def ask(*lists) -> None:
        replicas = RoutedReplicas(FakeHandle(lists))  # type: ignore[arg-type]
        async with aclosing(replicas.stream(ADAPTED)) as events:
            async for _ in events:
                seen.append(dict(pending_loads.COUNTS))

    asyncio.run(ask(first, lambda: seen.append(dict(pending_loads.COUNTS)), second))
    assert seen == [{"a": 1}, {}]
    with pytest.raises(RemoteError):
        asyncio.run(ask(first, ActorDiedError()))
    assert not pending_loads.COUNTS

    async def leave() -> None:
        ends = asyncio.ensure_future(ask(first, asyncio.Event()))
        while not pending_loads.COUNTS:
            await asyncio.sleep(0)
        ends.cancel()
        await asyncio.gather(ends, return_exceptions=True)

    asyncio.run(leave())
    assert not pending_loads.COUNTS


def collect(replicas: RoutedReplicas) -> list[TokenEvent]:
    async def ask() -> list[TokenEvent]:
        return [event async for event in replicas.stream(ADAPTED)]

    return asyncio.run(ask())


def test_tokens_of_another_version_than_the_gateways_are_refused():
    events = [TokenEvent("r", 1, version="m@1"), TokenEvent("r", 2)]
    assert collect(RoutedReplicas(FakeHandle([events]), version="m@1")) == events  # type: ignore[arg-type]
    with pytest.raises(RemoteError, match="another version"):
        collect(RoutedReplicas(FakeHandle([events]), version="m@2"))  # type: ignore[arg-type]


def test_request_waits_for_a_starting_replica_but_not_for_one_that_failed_to_start(monkeypatch):
    failed = "A replica failed to start with exception. Retrying."
    states = [({"STARTING": 1}, failed), ({"RUNNING": 1, "STARTING": 1}, failed), ({"STARTING": 1}, "")]

    def read_status() -> SimpleNamespace:
        replica_states, message = states.pop()
        deployments = {"engine": SimpleNamespace(replica_states=replica_states, message=message)}
        return SimpleNamespace(applications={"app": SimpleNamespace(deployments=deployments)})

    monkeypatch.setattr("lmray.serve.fleet.startup.CHECK_INTERVAL_S", 0.001)
    monkeypatch.setattr("ray.serve.status", read_status)
    handle = FakeHandle([asyncio.Event()])
    handle.app_name, handle.deployment_name = "app", "engine"
    with pytest.raises(RemoteError, match="replicas failed to start"):
        collect(RoutedReplicas(handle))  # type: ignore[arg-type]
    assert states == []


def test_unrouted_call_raises_ray_serves_error():
    """Even if canceling it raises the same error again."""
    handle = FakeHandle([BackPressureError(9, 8)])
    handle.cancel = Mock(side_effect=BackPressureError(9, 8))

    async def ask() -> None:
        async for _ in RoutedReplicas(handle).stream(ADAPTED):  # type: ignore[arg-type]
            pass

    with pytest.raises(CapacityError, match="too many requests are waiting"):
        asyncio.run(ask())
    handle.cancel.assert_called_once()


def test_concurrent_calls_of_one_http_request_each_get_a_replica():
    async def main() -> list[str]:
        router = AdapterRouter(ENGINE, DeploymentHandleSource.REPLICA, use_replica_queue_len_cache=True)
        router.initialize_state(batch_size=ROWS, light=2)
        router.update_replicas([Replica("a", 0)])
        told = RequestMetadata(request_id="http", internal_request_id="http")
        calls = [router._choose_replica_for_request(PendingRequest([ADAPTED], {}, told)) for _ in range(8)]
        found = await asyncio.wait_for(asyncio.gather(*calls), timeout=60)
        return [one.replica_id.unique_id for one in found]

    assert asyncio.run(main()) == ["a"] * 8


class FakeHandle:
    """Streams `lists`; calls the callables and raises the errors among them."""

    def __init__(self, lists):
        self.lists, self.stream = lists, SimpleNamespace(remote=lambda request: self)

    def options(self, **told):
        return self

    def cancel(self):
        pass

    async def __aiter__(self):
        for one in self.lists:
            if isinstance(one, Exception):
                raise one
            if isinstance(one, asyncio.Event):
                await one.wait()
            elif callable(one):
                one()
            else:
                yield one


def endpoint(model: Path, root: Path) -> ServeJob:
    return ServeJob.model_validate(
        {
            "name": "endpoint",
            "model": {"source": str(model)},
            "adapters": [{"artifact": "*", "stage": "production", "canary": {"share": 0.1}}],
            "engine": {"name": "native", "max_length": 64, "max_adapters": 2},
            "http": {"port": free_port()},
            "storage": str(root),
        }
    )


@pytest.mark.parametrize(
    ("changes", "stays"),
    [
        ({"http.limits.max_body_bytes": 5000, "http.page": False, "monitor.sample_fraction": 0.5}, True),
        ({"filters": [{"name": "regex", "label": "x", "pattern": "x"}], "autoscaling.min_replicas": 0}, True),
        ({"http.api_keys_file": "KEYS", "http.admin_keys_file": "KEYS"}, True),
        ({"adapters": [{"artifact": "*", "stage": "production", "canary": {"share": 0.7}}]}, True),
        ({"adapters": [{"artifact": "*", "stage": "production", "canary": {"stage": "candidate"}}]}, False),
        ({"adapters": [{"artifact": "a*", "stage": "production"}]}, False),
        ({"engine.max_length": 32}, False),
        ({"engine.max_batch_size": 2}, False),
        ({"model.dtype": "bfloat16"}, False),
        ({"http.stream_interval_s": 1.0}, False),
        ({"adapter_cache.max_bytes": 123456}, False),
    ],
)
def test_only_engine_settings_replace_engine_replicas(tmp_path, tiny_model, changes, stays):
    job = endpoint(tiny_model, tmp_path)
    keys = {name: tmp_path / name for name, value in changes.items() if value == "KEYS"}
    for name, path in keys.items():
        path.write_text(f"key of {name}\n")
    other = job.changed({**changes, **{name: str(path) for name, path in keys.items()}})
    plans = [replace(prepare_endpoint(one), adapters={"a": version}) for one, version in ((job, "1"), (other, "2"))]
    versions = [compute_engine_version(one, plan, 1) for one, plan in zip((job, other), plans, strict=True)]
    assert (versions[0] == versions[1]) is stays
    assert (
        compute_engine_version(job, plans[0], 2) != versions[0] != compute_engine_version(job, plans[0], 1, num_lost=1)
    )


def test_new_api_key_of_a_remote_engine_replaces_it(tmp_path, tiny_model):
    path = tmp_path / "key"
    engine = Openai(url="http://localhost:1", model="m", max_length=64, api_key_file=str(path))
    plain = endpoint(tiny_model, tmp_path)
    job, plan = plain.model_copy(update={"engine": engine}), prepare_endpoint(plain)

    def version(key: str) -> str:
        path.write_text(key)
        return compute_engine_version(job, plan, 1)

    assert version("one") == version("one") != version("other")


def test_base_model_prompts_are_routed_by_prefix():
    idle = {"a": 0, "b": 0, "c": 0}

    def home(number: int, *prompt_ids: int) -> str | None:
        return chosen(Request(str(number), prompt_ids, SamplingParams(max_tokens=1)), str(number), **idle)

    assert len({home(number, *range(PREFIX_TOKENS), number) for number in range(6)}) == 1
    assert len({home(0, number) for number in range(20)}) == 3


def test_equal_prompts_are_routed_by_their_first_image():
    images = [Image(f"digest{number}", 8, 8, b"") for number in range(12)]

    def route(*images: Image) -> str | None:
        return chosen(replace(ADAPTED, adapter=None, images=images), a=0, b=0, c=0)

    assert len({route(image) for image in images}) > 1
    assert {route(images[0], image) for image in images} == {route(images[0])}


def test_session_decides_whatever_the_prompt():
    def route(session: str, token_id: int) -> str | None:
        return chosen(replace(ADAPTED, adapter=None, prompt_ids=(token_id,), session=session), a=0, b=0, c=0)

    assert len({route("one", token_id) for token_id in range(12)}) == 1
    assert len({route(f"session-{number}", 1) for number in range(12)}) > 1
