"""The HTTP client's connections, timeouts and proxies, against servers that write raw bytes."""

from __future__ import annotations

import asyncio
import json
import math
import os
from contextlib import asynccontextmanager, suppress

import httpx
import pytest

from lmray.common.proxies import make_direct_mounts
from lmray.errors import ConfigError, RemoteError
from lmray.inference.engines._remote import server as server_module
from lmray.inference.engines._remote.server import ServerAddress, ServerClient, find_proxy

HEAD = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n"
EVENTS = (b'data: {"choices": [{"text": "\\ud83d"}]}\n\n', b"data: [DONE]\n\n")
BODY = b"".join(b"%x\r\n%s\r\n" % (len(event), event) for event in EVENTS)
END = b"0\r\n\r\n"


@pytest.fixture(autouse=True)
def no_proxies(monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


@asynccontextmanager
async def serving(*, max_requests: int = 100, end: bytes = END):
    """The server's URL, and the heads of the requests on each connection. It closes a connection in place of its
    answer to the request after `max_requests`."""
    connections = []

    async def serve(reader, writer):
        heads = []
        connections.append(heads)
        with suppress(asyncio.IncompleteReadError, ConnectionError, asyncio.CancelledError):
            while True:
                heads.append(await reader.readuntil(b"\r\n\r\n"))
                await reader.readuntil(b"}")
                if len(heads) > max_requests:
                    break
                writer.write(HEAD + BODY)
                await asyncio.sleep(0)
                writer.write(end)
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", connections


async def complete(address: ServerAddress, *batch_sizes: int) -> None:
    async def complete_one():
        assert [choice async for choice in client.stream_choices({"stream": True})] == [{"text": "\ud83d"}]

    client = ServerClient(address)
    try:
        for size in batch_sizes:
            await asyncio.gather(*(complete_one() for _ in range(size)))
    finally:
        await client.close()


@pytest.mark.parametrize(
    ("options", "keep_alive", "batch_sizes", "expected"),
    [
        ({}, True, (1, 1, 1), [3]),
        ({}, False, (1, 1), [1, 1]),
        ({"max_requests": 1}, True, (2, 1), [1, 1, 2]),
        ({"end": b""}, True, (1, 1), [1, 1]),
    ],
    ids=["reused", "not kept", "closed by the server", "body without an end"],
)
def test_requests_per_connection(monkeypatch, options, keep_alive, batch_sizes, expected):
    monkeypatch.setattr(server_module, "RESEND_WITHIN_S", 60)
    monkeypatch.setattr(server_module, "END_TIMEOUT_S", 0.01 if "end" in options else 60)

    async def main():
        async with serving(**options) as (url, connections):
            await complete(ServerAddress(url, keep_alive=keep_alive), *batch_sizes)
            return sorted(map(len, connections))

    assert asyncio.run(main()) == expected


def test_a_request_that_breaks_a_new_connection_is_not_sent_again():
    async def main():
        async with serving(max_requests=0) as (url, connections):
            with pytest.raises(RemoteError, match="does not respond"):
                await complete(ServerAddress(url), 1)
            return len(connections)

    assert asyncio.run(main()) == 1


def test_a_new_connection_does_not_count_as_reused_because_an_earlier_one_worked():
    seen = []

    async def serve(reader, writer):
        seen.append(await reader.readuntil(b"}"))
        if len(seen) == 1:
            writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\nconnection: close\r\n\r\n{}")
        writer.close()

    async def main():
        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            client = ServerClient(ServerAddress(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"))
            await client.post("/first", {})
            with pytest.raises(RemoteError, match="does not respond"):
                await client.post("/second", {})
            await client.close()

    asyncio.run(main())
    assert len(seen) == 2


def test_a_request_is_not_sent_again_if_its_reused_connection_breaks_late(monkeypatch):
    monkeypatch.setattr(server_module, "RESEND_WITHIN_S", 0.0)

    async def main():
        async with serving(max_requests=1) as (url, connections):
            with pytest.raises(RemoteError, match="does not respond"):
                await complete(ServerAddress(url), 1, 1)
            return list(map(len, connections))

    assert asyncio.run(main()) == [2]


def test_a_server_that_takes_no_body_times_out_and_a_missing_socket_is_not_named(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    async def fail(socket: str) -> str:
        client = ServerClient(ServerAddress("http://vllm", None, 0.02, 0.02, is_subprocess=True, socket=socket))
        with pytest.raises(RemoteError) as caught:
            await client.post("/v1/completions", {"prompt": "x" * 2**20})
        await client.close()
        return caught.value.found

    async def main():
        writers = []
        async with await asyncio.start_unix_server(lambda _, writer: writers.append(writer), "hung"):
            found = await fail("hung")
            for writer in writers:
                writer.close()
        return found, await fail("secret")

    hung, missing = asyncio.run(main())
    assert "timed out" in hung
    assert "No such file" in missing and "secret" not in missing


def test_a_proxy_gets_the_requests_to_other_servers_but_not_those_to_this_machine(monkeypatch):
    async def main():
        async with serving() as (proxy, proxied), serving() as (url, direct):
            monkeypatch.setenv("ALL_PROXY", proxy.replace("//", "//user:word@"))
            await complete(ServerAddress("http://a.invalid/base", "key"), 1)
            await complete(ServerAddress(url), 1)
            return proxied, direct

    [[head]], direct = asyncio.run(main())
    assert head.startswith(b"POST http://a.invalid/base/v1/completions ") and len(direct) == 1
    assert b"Authorization: Bearer key" in head and b"Proxy-Authorization: Basic dXNlcjp3b3Jk" in head


def test_proxies_are_chosen_as_httpx_does(monkeypatch):
    """No request is sent."""
    monkeypatch.setenv("HTTP_PROXY", "proxy.invalid:1")
    monkeypatch.setattr("httpx._transports.default.create_ssl_context", lambda **_: None)
    hosts = (
        "a.invalid",
        "b.a.invalid",
        "ba.invalid",
        "a.invalid:81",
        "127.0.0.1:81",
        "[::1]:81",
        "192.0.2.1:81",
        "localhost",
    )
    entries = ("", "x, *", "a.invalid", ".a.invalid", "a.invalid:81", "192.0.2.1", "::1,LOCALHOST", "https://a.invalid")
    for entry in entries:
        monkeypatch.setenv("NO_PROXY", entry)
        for url in ("https://a.invalid", *(f"http://{host}" for host in hosts)):
            with httpx.Client(mounts=make_direct_mounts(url)) as client:
                is_direct = client._transport_for_url(httpx.URL(url)) is client._transport
                assert find_proxy(url) == (None if is_direct else "http://proxy.invalid:1"), (entry, url)

    assert [find_proxy(f"http://{host}:81") for host in ("127.0.0.2", "[::1]", "0.0.0.0", "localhost")] == [None] * 4

    monkeypatch.setenv("HTTP_PROXY", "socks5://user:word@proxy.invalid")
    with pytest.raises(ConfigError, match="socks5") as caught:
        find_proxy("http://b.invalid")
    assert "word" not in str(caught.value)


@pytest.mark.parametrize("text", ["日本", "\ud83d", "NaN or Infinity"])
def test_a_body_is_strict_json_whatever_its_text(text):
    body = {"prompt": text, "ids": (1, 2), "logit_bias": {3: 0.5}}
    assert json.loads(server_module._format_json(body).decode()) == json.loads(json.dumps(body))
    for number in (math.nan, -math.inf):
        with pytest.raises(ValueError, match="JSON"):
            server_module._format_json(body | {"temperature": number})
