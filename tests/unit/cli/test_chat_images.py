"""`lmray chat` with images and with reasoning."""

from __future__ import annotations

import json
import sys

import pytest

from lmray.models.loading.load import load_tokenizer
from lmray.serve.http.gateway import GatewaySettings, make_app
from lmray.testing.families import WINDOW, make_image_bytes, tiny_family_folder
from lmray.testing.listening import listening
from tests.unit.cli.test_chat import Backend, Terminal


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    root = tmp_path_factory.mktemp("chat")
    tiny_family_folder(root / "model", "idefics3")
    for seed in range(2):
        (root / f"{seed}.png").write_bytes(make_image_bytes(seed))
    return root


@pytest.fixture
def backend():
    return Backend("<think>Look.</think>Noise.")


@pytest.fixture
def url(root, backend):
    settings = GatewaySettings("tiny", 1024, separate_reasoning=True)
    with listening(make_app(backend, load_tokenizer(root / "model"), settings), path="/v1") as url:
        yield url


def test_images_reach_the_endpoint_and_reasoning_stays_off_stdout(cli, url, root, backend):
    result = cli("chat", url, "--model", "tiny", "What?", "--image", root / "1.png", "--image", root / "0.png")
    assert (result.code, result.out) == (0, "Noise.\n") and "Look." in result.err
    assert [image.read_bytes() for image in backend.requests[0].images] == [make_image_bytes(1), make_image_bytes(0)]
    assert json.loads(cli("chat", url, "--model", "tiny", "What?", "--json").out)["reasoning"] == "Look."


def test_image_is_attached_during_a_chat_and_stays_in_it(cli, url, root, backend, monkeypatch):
    lines = ["one", f"/image {root}/missing.png", f"/image {root}/0.png", "two", "three", "/reset", "four"]
    monkeypatch.setattr(sys, "stdin", Terminal("\n".join(lines) + "\n"))
    assert "missing.png is not a file" in cli("chat", url, "--model", "tiny").err
    assert [len(request.images) for request in backend.requests] == [0, 1, 1, 0]


def test_local_model_sees_the_image(cli, root):
    options = ("What?", "--json", "--max-tokens", 12, "--image")
    first, second = (json.loads(cli("chat", root / "model", *options, root / f"{seed}.png").out) for seed in range(2))
    assert first["answer"] != second["answer"]


def test_local_context_exceeds_the_sliding_window(cli, tmp_path):
    result = cli("chat", tiny_family_folder(tmp_path, "gemma3"), "a" * WINDOW, "--json", "--max-tokens", 2)
    assert json.loads(result.out)["usage"]["prompt_tokens"] > WINDOW


def test_image_for_a_text_model_is_an_error(cli, root, tiny_model):
    result = cli("chat", tiny_model, "What?", "--image", root / "0.png")
    assert result.code != 0 and "only supports text" in result.err
