"""The real HAProxy, started by Ray's own code as lmray customizes it, in front of servers that stand in for gateways.
No Ray runs."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

import httpx
import psutil
import pytest
from ray.serve._private import haproxy as rays
from ray.serve.config import HTTPOptions

from lmray.config.endpoint import Http
from lmray.errors import ConfigError
from lmray.on_ray import private
from lmray.on_ray.serve.haproxy import edit_template
from lmray.on_ray.serve.proxy import HAPROXY_VARIABLE, build_controller_environment, should_use_haproxy
from lmray.testing.listening import free_port

SEND_TIMEOUT_S = 0.3
EDIT = partial(edit_template, send_timeout_s=SEND_TIMEOUT_S, num_threads=1)
CHUNKED = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n"


@asynccontextmanager
async def run_gateway(respond):
    """Yields the port of a server that passes health checks, and calls `respond(body, writer)` for other requests."""

    async def handle(reader, writer):
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            head = (await reader.readuntil(b"\r\n\r\n")).lower()
            if b"/-/healthz" in head:
                writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")
            else:
                length = int(head.partition(b"content-length:")[2].split()[0]) if b"content-length" in head else 0
                await respond(await reader.readexactly(length), writer)
        writer.close()

    server = await asyncio.start_server(handle, "127.0.0.1", 0)
    yield server.sockets[0].getsockname()[1]
    server.close()


async def echo(body, writer):
    writer.write(b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))


def to_backends(port, fallback_port=None):
    fallback = fallback_port and rays.ServerConfig("fallback", "127.0.0.1", fallback_port)
    servers = [rays.ServerConfig(f"gateway{port}", "127.0.0.1", port)]
    return {"app": rays.BackendConfig(name="app", path_prefix="/", servers=servers, fallback_server=fallback)}


@pytest.fixture
def run_haproxy(monkeypatch):
    """`run_haproxy(respond, ...)` yields HAProxy and a client. A second function is the fallback proxy's."""
    for owner, name in ((rays, "HAPROXY_CONFIG_TEMPLATE"), (rays.HAProxyApi, "__init__")):
        monkeypatch.setattr(owner, name, getattr(owner, name))
    monkeypatch.setattr(asyncio, "create_subprocess_exec", asyncio.create_subprocess_exec)
    monkeypatch.setenv("RAY_AUTH_SKIP_METRICS", "0")  # so that it is restored
    folder = private._prepare_haproxy(EDIT)

    @asynccontextmanager
    async def run(*responders):
        http = HTTPOptions(host="127.0.0.1", port=free_port())
        async with AsyncExitStack() as stack:
            ports = [await stack.enter_async_context(run_gateway(respond)) for respond in responders]
            api = rays.HAProxyApi(rays.HAProxyConfig(http_options=http, metrics_enabled=False))
            api.set_backend_configs(to_backends(*ports))
            await api.start()
            stack.push_async_callback(api.stop)
            client = httpx.AsyncClient(base_url=f"http://127.0.0.1:{http.port}", timeout=60, trust_env=False)
            yield api, await stack.enter_async_context(client)

    yield run
    shutil.rmtree(folder)


def test_it_opens_the_endpoints_port_only_and_a_reload_cuts_no_stream(run_haproxy):
    async def main():
        reloaded = asyncio.Event()

        async def stream(body, writer):
            writer.write(CHUNKED + b"1\r\na\r\n")
            await reloaded.wait()
            writer.write(b"1\r\nb\r\n0\r\n\r\n")

        async with run_haproxy(stream) as (api, client), run_gateway(echo) as new_port:
            sockets = psutil.Process(api._proc.pid).net_connections()
            assert [tuple(one.laddr) for one in sockets if not one.raddr] == [("127.0.0.1", client.base_url.port)]

            async with client.stream("POST", "/v1/completions", content=b"{}") as response:
                api.set_backend_configs(to_backends(new_port))
                await api.reload()  # which also takes longer than the send timeout
                assert (await client.post("/v1/completions", content=b"new")).text == "new"
                reloaded.set()
                assert await response.aread() == b"ab"

    asyncio.run(main())
    assert "hard-stop-after {{" not in rays.HAPROXY_CONFIG_TEMPLATE, "it would cut a stream of two minutes"


def test_request_whose_gateway_dies_is_repeated_unless_it_changes_something(run_haproxy):
    async def main():
        seen = []

        async def die_once(body, writer):
            seen.append(body)
            if seen.count(body) > 1:
                await echo(body, writer)

        async with run_haproxy(die_once, die_once) as (_, client):
            prompt = b"x" * 40_000
            assert (await client.post("/team/v1/chat/completions", content=prompt)).content == prompt
            assert (await client.post("/v1/fine_tuning/jobs", content=b"job")).status_code == 500
            assert seen.count(b"job") == 1

    asyncio.run(main())


def test_client_that_reads_nothing_is_disconnected(run_haproxy):
    async def main():
        dropped = asyncio.Event()

        async def flood(body, writer):
            try:
                writer.write(CHUNKED)
                for _ in range(4096):
                    writer.write(b"10000\r\n" + b"x" * 2**16 + b"\r\n")
                    await writer.drain()
            except ConnectionError:
                dropped.set()

        async with run_haproxy(flood) as (_, client), client.stream("GET", "/v1/models"):
            await asyncio.wait_for(dropped.wait(), 60)

    asyncio.run(main())


@pytest.mark.parametrize("change", [("listen stats", "listen numbers"), ("\ndefaults\n", "\ndefaults\n  bind :81\n")])
def test_template_of_another_ray_is_refused_rather_than_opening_a_port(change):
    with pytest.raises(ConfigError, match=f"{HAPROXY_VARIABLE}=0"):
        EDIT(rays.HAPROXY_CONFIG_TEMPLATE.replace(*change))


@pytest.mark.parametrize(
    ("variable", "host", "is_local", "has_one_node", "is_used"),
    [
        (None, "127.0.0.1", True, True, True),
        ("0", "127.0.0.1", True, True, False),
        (None, "192.0.2.1", True, True, False),
        (None, "0.0.0.0", False, False, False),
        ("1", "0.0.0.0", False, False, True),
        ("1", "127.0.0.1", False, True, True),
        ("1", "127.0.0.1", False, False, False),
    ],
)
def test_it_is_used_where_it_reaches_all_gateways(monkeypatch, variable, host, is_local, has_one_node, is_used):
    monkeypatch.delenv(HAPROXY_VARIABLE, raising=False)
    if variable is not None:
        monkeypatch.setenv(HAPROXY_VARIABLE, variable)
    assert should_use_haproxy(host, is_local=is_local, has_one_node=has_one_node) == is_used


def test_cluster_that_enables_it_is_overruled_where_it_cannot_be_used():
    environment = build_controller_environment(Http(), use_haproxy=False)
    assert environment[HAPROXY_VARIABLE] == environment[private.DIRECT_INGRESS_VARIABLE] == "0"
