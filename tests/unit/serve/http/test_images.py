"""Images in chat completions: what reaches the engine, the limits, and downloads from a server on loopback."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import openai
import PIL.ImageFile
import pytest
from fastapi import FastAPI, Request
from fastapi.responses import RedirectResponse, Response, StreamingResponse
from pydantic import ValidationError

from lmray.config.endpoint import Http, HttpLimits
from lmray.config.monitor import Monitor
from lmray.data.chat.contents import IMAGE_MARK
from lmray.errors import CapacityError
from lmray.inference.protocol.images import ImageReader
from lmray.models.loading.load import load_tokenizer
from lmray.models.vision.processor import require_image_processor
from lmray.serve.http.gateway import GatewaySettings, make_app
from lmray.serve.http.overload import LoadShedder
from lmray.serve.monitoring.samples import CompletionScorer, DriftSample
from lmray.testing.families import make_image_bytes, tiny_family_folder
from lmray.testing.listening import listening
from lmray.testing.tiny import tiny_tokenizer
from tests.unit.serve.fakes import FakeBackend
from tests.unit.serve.protocol.test_filters import MAIL
from tests.unit.serve.servers import MAX_LENGTH, EngineBackend, key

FIRST, SECOND = make_image_bytes(1), make_image_bytes(2)
PARAM = "messages.0.content.0.image_url"


def image_part(source: bytes | str, **fields: str) -> dict[str, Any]:
    url = source if isinstance(source, str) else f"data:image/png;base64,{base64.b64encode(source).decode()}"
    return {"type": "image_url", "image_url": {"url": url, **fields}}


def make_messages(*sources: bytes | str, text: str = "What is it?") -> Any:
    return [{"role": "user", "content": [*map(image_part, sources), {"type": "text", "text": text}]}]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tiny_family_folder(tmp_path_factory.mktemp("images"), "idefics3")


@pytest.fixture(scope="module")
def tokenizer(folder):
    return load_tokenizer(folder)


@pytest.fixture
def backend() -> FakeBackend:
    return FakeBackend([67])


@pytest.fixture
def ask(call, backend):
    def post(messages: Any, *, fields: Any = None, headers: Any = None, **settings: Any):
        body = {"model": "tiny", "messages": messages, **(fields or {})}
        return call(backend, "POST", "/v1/chat/completions", json=body, headers=headers, settings=settings)

    return post


def read_error(response) -> tuple[str, str]:
    assert response.status_code == 400, response.text
    return response.json()["error"]["param"], response.json()["error"]["message"]


def read_images(request) -> list[bytes]:
    return [image.read_bytes() for image in request.images]


def test_each_image_gets_its_own_answer_in_turn_and_at_once(folder, tokenizer):
    backend = EngineBackend(folder)
    app = make_app(backend, tokenizer, GatewaySettings("tiny", MAX_LENGTH))
    with listening(app, path="/v1") as url, openai.OpenAI(base_url=url, api_key="none", max_retries=0) as client:

        def generate(image: bytes) -> list[Any]:
            fields: Any = {"temperature": 0, "max_tokens": 12, "logprobs": True, "stream": True}
            chunks = client.chat.completions.create(model="tiny", messages=make_messages(image), **fields)
            logprobs = [chunk.choices[0].logprobs for chunk in chunks]
            return [token.bytes for tokens in logprobs if tokens for token in tokens.content]

        try:
            first, second, again = map(generate, (FIRST, SECOND, FIRST))
            with ThreadPoolExecutor(4) as pool:
                at_once = list(pool.map(generate, (SECOND, FIRST) * 2))
        finally:
            asyncio.run(backend.engine.close())
    assert first == again != second and at_once == [second, first] * 2


@pytest.mark.parametrize("stream", [False, True])
def test_every_completion_gets_all_images_in_order(ask, backend, stream):
    messages = [*make_messages(FIRST, SECOND), {"role": "assistant", "content": "Noise."}, *make_messages(FIRST)]
    assert ask(messages, fields={"n": 2, "model": "helper", "stream": stream}).status_code == 200
    assert [read_images(request) for request in backend.requests] == [[FIRST, SECOND, FIRST]] * 2


def test_image_tokens_count_in_usage_and_rate_limits(ask, backend, tokenizer):
    plain, with_image = (ask(make_messages(*images)).json()["usage"]["prompt_tokens"] for images in ((), (FIRST,)))
    expanded = require_image_processor(tokenizer, "").expand_image(backend.requests[1].images[0])
    assert with_image - plain == len(tokenizer.encode(expanded, add_special_tokens=False)) > 1
    keys, headers = (key("a", tokens_per_minute=with_image - 1),), {"Authorization": "Bearer a"}
    assert "tokens_per_minute" in read_error(ask(make_messages(FIRST), keys=keys, headers=headers))[1]


def test_text_cannot_stand_for_an_image_and_filters_keep_images(ask, backend, tokenizer):
    for text in ("", f"{IMAGE_MARK}<image> a@b.de"):
        assert (
            ask(make_messages(FIRST, text=text), filters=(MAIL.model_copy(update={"on": "prompts"}),)).status_code
            == 200
        )
    plain, marked = backend.requests
    image_id = tokenizer.convert_tokens_to_ids("<image>")
    assert read_images(marked) == [FIRST] and marked.prompt_ids.count(image_id) == plain.prompt_ids.count(image_id)
    assert "<image> [mail]" in tokenizer.decode(marked.prompt_ids)


def test_detail_is_named_as_ignored(ask):
    headers = [ask([{"role": "user", "content": [image_part(FIRST, detail=one)]}]).headers for one in ("auto", "low")]
    assert [one.get("x-lmray-ignored") for one in headers] == [None, "messages.content.image_url.detail"]


@pytest.mark.parametrize(
    ("source", "problem"),
    [
        (FIRST[:200], "truncated"),
        (b"plain text", "not an image"),
        ("data:image/png;base64,a*b", "base64"),
        ("data:image/png,abcd", "base64"),
        ("photo.png", "not a supported URL"),
        ("http://", "not a supported URL"),
    ],
    ids=range(6),
)
def test_bad_image_is_named(ask, backend, source, problem):
    param, message = read_error(ask(make_messages(source)))
    assert param == PARAM and problem in message and not backend.requests


def test_local_files_are_not_read(ask, tmp_path):
    (path := tmp_path / "photo.png").write_bytes(FIRST)
    for url in (str(path), path.as_uri()):
        assert "not a supported URL" in read_error(ask(make_messages(url)))[1]


def test_only_users_and_tools_send_images(ask):
    assert "role" in read_error(ask([{"role": "assistant", "content": [image_part(FIRST)]}]))[1]


@pytest.mark.parametrize(
    ("limits", "images", "problem"),
    [
        ({"max_images": 1}, (FIRST, SECOND), "max_images"),
        ({"max_image_bytes": len(FIRST) - 1}, (FIRST,), "max_image_bytes"),
        ({"max_image_pixels": 32 * 32 - 1}, (FIRST,), "32 x 32"),
    ],
    ids=["count", "bytes", "pixels"],
)
def test_limits_apply_before_decoding(ask, monkeypatch, limits, images, problem):
    monkeypatch.setattr(PIL.ImageFile.ImageFile, "load", lambda _: pytest.fail("decoded"))
    assert problem in read_error(ask(make_messages(*images), limits=HttpLimits(**limits)))[1]


def test_request_is_not_shed_once_its_images_are_read(ask, monkeypatch):
    read = ImageReader.read

    def refuse(self) -> None:
        raise CapacityError("gateway", "is behind")

    async def read_and_fall_behind(*arguments):
        monkeypatch.setattr(LoadShedder, "check_threads", refuse)
        return await read(*arguments)

    monkeypatch.setattr(ImageReader, "read", read_and_fall_behind)
    assert [ask(make_messages(FIRST), sheds_load=True).status_code for _ in range(2)] == [200, 429]


def test_only_images_may_exceed_the_body_limit(ask):
    limits = HttpLimits(max_body_bytes=500, max_image_bytes=len(FIRST) + len(SECOND) - 1)
    assert ask(make_messages(FIRST), limits=limits).status_code == 200
    assert read_error(ask(make_messages(FIRST, SECOND), limits=limits))[0] == "messages.0.content.1.image_url"
    for messages in (make_messages(FIRST, text="a" * 600), make_messages(text="data:" * 120), make_messages(FIRST * 3)):
        assert ask(messages, limits=limits).status_code == 413


def test_text_model_and_text_engine_reject_images_and_do_not_offer_them(ask, call, backend):
    for settings in ({"supports_images": False}, {"tokenizers": {"tiny": tiny_tokenizer()}}):
        param, message = read_error(ask(make_messages(FIRST), **settings))
        assert param == PARAM and "only supports text" in message
    for supported in (True, False):
        cards = call(backend, "GET", "/v1/models", settings={"supports_images": supported}).json()["data"]
        assert {card.get("supports_images", False) for card in cards} == {supported}


def test_drift_sample_with_images_is_scored_without_the_engine(tokenizer, backend):
    scorer = CompletionScorer(backend, tokenizer, Monitor(perplexity=True))
    scores = asyncio.run(scorer.score(DriftSample("tiny", (5, 6), (67,), True, has_images=True)))
    assert scores == {"length": 1.0, "refusal": 0.0} and not backend.requests


@pytest.fixture(scope="module")
def image_server() -> Iterator[tuple[str, list[str]]]:
    """Its `HOST:PORT`, and the names that were requested."""
    app, requested = FastAPI(), []

    async def stream_endlessly():
        while True:
            yield bytes(2**14)
            await asyncio.sleep(0)

    async def serve(name: str, http: Request) -> Response:
        requested.append(name)
        while name == "stalled" and (await http.receive())["type"] != "http.disconnect":
            pass
        responses = {"moved": RedirectResponse("/first"), "endless": StreamingResponse(stream_endlessly())}
        return Response(FIRST) if name == "first" else responses.get(name, Response(status_code=404))

    app.add_api_route("/{name}", serve)
    with listening(app, path="") as url:
        yield url.removeprefix("http://"), requested


@pytest.fixture
def host(image_server) -> str:
    image_server[1].clear()
    return image_server[0]


def test_image_is_downloaded_once_from_an_allowed_host(ask, backend, host, image_server):
    messages = make_messages(f"http://{host}/first", SECOND)
    assert ask(messages, fields={"n": 2}, allowed_image_hosts=(host,)).status_code == 200
    assert read_images(backend.requests[1]) == [FIRST, SECOND] and image_server[1] == ["first"]


def test_nothing_is_fetched_unless_every_url_is_allowed(ask, host, image_server):
    url, (name, port) = f"http://{host}/first", host.split(":")
    param, message = read_error(ask(make_messages(url)))
    assert param == PARAM and f"`{host}`" in message and "http.allowed_image_hosts" in message
    read_error(ask(make_messages(url), allowed_image_hosts=(name,)))
    for other in (f"http://localhost:{port}/first", f"http://user@{host}/first"):
        assert read_error(ask(make_messages(url, other), allowed_image_hosts=(host,)))[0].endswith("1.image_url")
    assert image_server[1] == []


@pytest.mark.parametrize(
    ("name", "problem"), [("moved", "redirects"), ("missing", "404"), ("endless", "too large"), ("stalled", "in time")]
)
def test_failed_download_is_named(ask, host, image_server, name, problem):
    limits = HttpLimits(max_image_bytes=2**16, image_timeout_s=0.2 if name == "stalled" else 60)
    param, message = read_error(ask(make_messages(f"http://{host}/{name}"), allowed_image_hosts=(host,), limits=limits))
    assert param == PARAM and problem in message and "first" not in image_server[1]


@pytest.mark.parametrize("host", ["*.example.com", "https://example.com", "example.com/images", ""])
def test_allowed_hosts_are_exact(host):
    with pytest.raises(ValidationError, match="is not a host"):
        Http(allowed_image_hosts=(host,))
