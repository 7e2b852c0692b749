"""`lmray chat` with an endpoint and a local model, from a terminal and from a pipe."""

from __future__ import annotations

import hashlib
import io
import json
import signal
import sys
import threading
from collections.abc import Iterator

import pytest

from lmray.cli.chat_backends import connect_endpoint
from lmray.config import dump
from lmray.errors import CapacityError
from lmray.inference.engines._native.worker import NativeEngine
from lmray.inference.engines.base import Request
from lmray.models.call import ModelCall
from lmray.models.loading import load
from lmray.models.loading.source import find_model
from lmray.models.rope import RopeScaling
from lmray.serve import client
from lmray.serve.client import ChatDelta
from lmray.serve.http.gateway import GatewaySettings, make_app
from lmray.serve.keys import ApiKey
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.listening import listening
from lmray.testing.tiny import tiny_adapter_folder, tiny_model_folder, tiny_tokenizer
from tests.unit.serve.fakes import FakeBackend

pytestmark = pytest.mark.integration

BASE = ("--model", "tiny")
KEY = ApiKey(name="mine", sha256=hashlib.sha256(b"secret").hexdigest())


class Backend(FakeBackend):
    """A backend that sets an event when its stream is closed."""

    def __init__(self, text: str):
        super().__init__(tiny_tokenizer()(text, add_special_tokens=False)["input_ids"], adapters=("helper", "関数"))
        self.closing = threading.Event()

    async def stream(self, request: Request):
        try:
            async for event in super().stream(request):
                yield event
        finally:
            self.closing.set()

    @property
    def prompts(self) -> list[str]:
        """The received prompts, as text."""
        return [tiny_tokenizer().decode(list(one.prompt_ids)) for one in self.requests]


class Terminal(io.StringIO):
    """A fake terminal that raises SIGINT once `interrupts_at` has been written to it."""

    interrupts_at = ""

    def isatty(self) -> bool:
        return True

    def write(self, text: str) -> int:
        written = super().write(text)
        if self.interrupts_at and self.interrupts_at in self.getvalue():
            self.interrupts_at = ""
            signal.raise_signal(signal.SIGINT)
        return written


@pytest.fixture
def backend() -> Backend:
    return Backend("はい！")


@pytest.fixture
def url(backend) -> Iterator[str]:
    with listening(make_app(backend, tiny_tokenizer(), GatewaySettings("tiny", 1024)), path="/v1") as url:
        yield url


@pytest.fixture
def locked_url(backend) -> Iterator[str]:
    """An endpoint that requires an API key."""
    with listening(make_app(backend, tiny_tokenizer(), GatewaySettings("tiny", 1024, keys=(KEY,))), path="/v1") as url:
        yield url


@pytest.fixture
def type_in(monkeypatch):
    """Sets the lines that the next command reads from the terminal."""

    def typed(*lines: str) -> None:
        monkeypatch.setattr(sys, "stdin", Terminal("".join(f"{line}\n" for line in lines)))

    return typed


def test_single_prompt_to_endpoint(cli, url, backend):
    result = cli("chat", url, *BASE, "こんにちは", "--system", "be kind", "--max-tokens", 5)
    assert (result.code, result.out) == (0, "はい！\n")
    [request] = backend.requests
    assert request.adapter is None and request.sampling.max_tokens == 5 and request.sampling.temperature == 0.0
    assert backend.prompts[0].startswith("<|im_start|>system\nbe kind<|im_end|>")


@pytest.mark.parametrize(
    ("cards", "chosen"),
    [
        ({"base": {"version": "1"}, "router": {"parent": "base"}, "base:router": {"parent": "base"}}, "router"),
        ({"pruned": {"version": "1"}, "search": {"version": "2", "task": "embed"}}, "pruned"),
        ({"base": {}}, "base"),
    ],
)
def test_only_tuned_model_answers(monkeypatch, cards, chosen):
    monkeypatch.setattr(client, "describe_models", lambda url, api_key=None: cards)
    assert connect_endpoint("http://127.0.0.1:9", None, None).default_model == chosen


def test_user_chooses_among_several_tuned_models(cli, url, backend, type_in, monkeypatch):
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    result = cli("chat", url, "hi")
    assert result.code == 2 and "--model helper" in result.err and not backend.requests

    type_in("helper")
    assert cli("chat", url, "hi").code == 0
    assert backend.requests[0].adapter == "helper"


def test_piped_input_is_one_prompt(cli, url, backend, monkeypatch):
    monkeypatch.setattr(sys, "stdin", io.StringIO("一行目\n\n二行目\n"))
    result = cli("chat", url, "--model", "関数")
    assert (result.code, result.out) == (0, "はい！\n")
    assert "user\n一行目\n\n二行目<|im_end|>" in backend.prompts[0]
    assert backend.requests[0].adapter == "関数"


@pytest.mark.parametrize("words", [(" ",), ()])
def test_empty_prompt_is_rejected(cli, monkeypatch, words):
    monkeypatch.setattr(sys, "stdin", io.StringIO("\n"))
    result = cli("chat", "http://127.0.0.1:9", *words)
    assert result.code == 2 and "the message is empty" in result.err


def test_json_output(cli, url):
    payload = json.loads(cli("chat", url, *BASE, "hi", "--json", "--max-tokens", 100).out)
    assert payload["usage"].pop("prompt_tokens") > 0
    assert payload["usage"].pop("total_tokens") > 9
    assert payload == {
        "status": "succeeded",
        "model": "tiny",
        "answer": "はい！",
        "finish_reason": "stop",
        "usage": {"completion_tokens": 10, "prompt_tokens_details": {"cached_tokens": 0}},
    }


def test_json_needs_single_prompt(cli, url, type_in):
    type_in("hi")
    result = cli("chat", url, *BASE, "--json")
    assert result.code == 2 and json.loads(result.out)["status"] == "failed" and "single prompt" in result.err


def test_conversation_sends_history(cli, url, backend, type_in):
    type_in("one", "", "two", "/quit", "three")
    result = cli("chat", url, *BASE)
    assert (result.code, result.out) == (0, "はい！\nはい！\n")
    assert "one<|im_end|>" in backend.prompts[1] and "assistant\nはい！<|im_end|>" in backend.prompts[1]
    assert len(backend.requests) == 2


def test_slash_commands(cli, url, backend, type_in):
    type_in("one", "/reset", "/system 親切に", "/model helper", "two", "/system", "//three", "/model", "/help")
    result = cli("chat", url, *BASE)
    assert result.code == 0
    assert [request.adapter for request in backend.requests] == [None, "helper", "helper"]
    assert "one" not in backend.prompts[1] and backend.prompts[1].startswith("<|im_start|>system\n親切に<|im_end|>")
    assert "system" not in backend.prompts[2] and "two" in backend.prompts[2] and "user\n/three<" in backend.prompts[2]
    assert "* helper\n" in result.err and "  関数\n" in result.err
    assert all(command in result.err for command in ("/model", "/system", "/reset", "/quit"))


@pytest.mark.parametrize(
    ("line", "found"),
    [
        ("/modle x", "did you mean `/model`?"),
        ("/1 + 1", "// to send"),
        ("/model helpr", "did you mean `helper`?"),
    ],
)
def test_mistyped_command_is_reported_and_not_sent(cli, url, backend, type_in, line, found):
    type_in(line, "one")
    result = cli("chat", url, *BASE)
    assert result.code == 0 and found in result.err
    assert len(backend.requests) == 1 and backend.requests[0].adapter is None


def test_failed_prompt_is_reported_and_not_in_history(cli, url, backend, type_in, monkeypatch):
    failures = [CapacityError("endpoint", "too many requests are waiting"), None]

    async def trouble(place: int) -> None:
        if place == 0 and (failure := failures.pop(0)):
            raise failure

    monkeypatch.setattr(backend, "_trouble", trouble)
    type_in("one", "two")
    result = cli("chat", url, *BASE)
    assert (result.code, result.out) == (0, "はい！\n")
    assert "too many requests are waiting" in result.err and "one" not in backend.prompts[1]


def test_ctrl_c_interrupts_response_but_not_chat(cli, url, type_in, monkeypatch, backend):
    backend.hangs_after = 6
    seen = Terminal()
    seen.interrupts_at = "はい"
    monkeypatch.setattr(sys, "stdout", seen)
    type_in("one", "/quit")
    result = cli("chat", url, *BASE)
    assert result.code == 0 and "(stopped)" in result.err
    assert seen.getvalue() == "> はい\n> "
    assert backend.closing.wait(60)


def test_interrupted_response_stays_in_history(cli, url, type_in, monkeypatch, backend):
    seen = Terminal()
    seen.interrupts_at = "は"
    monkeypatch.setattr(sys, "stdout", seen)
    type_in("one", "two")
    assert cli("chat", url, *BASE).code == 0
    assert "assistant\nは<|im_end|>" in backend.prompts[1]


@pytest.mark.parametrize("as_json", [False, True])
def test_ctrl_c_ends_single_prompt(cli, url, backend, monkeypatch, as_json):
    def answer(*args, **options):
        yield ChatDelta("は")
        raise KeyboardInterrupt

    monkeypatch.setattr(client, "stream_chat_events", answer)
    result = cli("chat", url, *BASE, "one", *(["--json"] if as_json else []))
    assert result.code == 130
    if as_json:
        assert (json.loads(result.out)["status"], json.loads(result.out)["answer"]) == ("stopped", "は")


def test_ctrl_c_at_prompt_discards_line(cli, url, backend, type_in, monkeypatch):
    lines = iter(["one"])

    def typed(prompt: str) -> str:
        if not interrupted:
            interrupted.append(True)
            raise KeyboardInterrupt
        if (line := next(lines, None)) is None:
            raise EOFError
        return line

    interrupted: list[bool] = []
    type_in()
    monkeypatch.setattr("builtins.input", typed)
    assert cli("chat", url, *BASE).out == "はい！\n"
    assert interrupted and len(backend.requests) == 1


@pytest.mark.parametrize("place", ["file", "environment", "both"])
def test_api_key_from_file_or_environment(cli, locked_url, tmp_path, monkeypatch, place):
    path = tmp_path / "key"
    path.write_text("secret\n")
    if place != "file":
        monkeypatch.setenv("LMRAY_API_KEY", "secret" if place == "environment" else "of another endpoint")
    result = cli("chat", locked_url, *BASE, "hi", *(["--api-key-file", path] if place != "environment" else []))
    assert (result.code, result.out) == (0, "はい！\n")
    assert "secret" not in result.err


@pytest.mark.parametrize("key", [None, "wrong"])
def test_wrong_api_key_hint_names_variable(cli, locked_url, monkeypatch, key):
    if key:
        monkeypatch.setenv("LMRAY_API_KEY", key)
    result = cli("chat", locked_url, *BASE, "hi")
    assert result.code == 2 and "HTTP 401" in result.err and "hint: put an API key into LMRAY_API_KEY" in result.err


def test_unknown_endpoint_model(cli, url):
    result = cli("chat", url, "hi", "--model", "helpr")
    assert result.code == 2 and "unknown model `helpr`" in result.err


def test_endpoint_without_models(cli, monkeypatch):
    monkeypatch.setattr(client, "describe_models", lambda url, api_key=None: {})
    result = cli("chat", "http://here", "hi")
    assert result.code == 1 and "serves no model" in result.err


def test_unreachable_endpoint(cli):
    result = cli("chat", "http://127.0.0.1:9", "hello")
    assert result.code == 1 and "does not respond" in result.err


@pytest.mark.parametrize(
    ("content", "found"),
    [
        (None, "cannot be read"),
        (b" \n", "is empty"),
        (b"\xff", "not UTF-8"),
        ("鍵".encode(), "not a valid API key"),
    ],
)
def test_invalid_key_file(cli, tmp_path, content, found):
    path = tmp_path / "key"
    if content is not None:
        path.write_bytes(content)
    result = cli("chat", "http://here", "hello", "--api-key-file", path)
    assert result.code == 2 and found in result.err


def test_local_model(cli, tiny_model):
    result = cli("chat", tiny_model, "hello", "--max-tokens", "4")
    assert result.code == 0 and result.out != "\n"
    assert cli("chat", tiny_model, "hello", "--max-tokens", "4").out == result.out


def test_unusable_gpu_is_reported_and_cpu_is_used(cli, tiny_model, monkeypatch, tmp_path):
    monkeypatch.setattr("lmray.scheduling.resources.cuda.DEVICES", tmp_path)
    monkeypatch.setattr("torch.version.cuda", None)
    (tmp_path / "nvidia0").touch()
    result = cli("chat", tiny_model, "hello", "--max-tokens", "4")
    assert result.code == 0 and result.out and "pip install torch==" in result.err


def test_adapter_changes_response(cli, tiny_model, tmp_path):
    base = find_model(str(tiny_model))
    folder = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=3)
    Artifacts(open_store()).register("関数", folder, base={"source": str(tiny_model), "digest": base.digest})
    plain = cli("chat", tiny_model, "hello", "--max-tokens", "8")
    adapted = cli("chat", f"{tiny_model}:関数", "hello", "--max-tokens", "8")
    assert adapted.code == 0 and adapted.out != plain.out


def test_local_limits_follow_the_call(cli, tmp_path, monkeypatch):
    folder = tiny_model_folder(tmp_path / "model", max_position_embeddings=8192)
    ModelCall(max_row_tokens=5000, max_answer_tokens=300).save(folder)
    limits = []

    async def submit(self, request):
        limits.append((request.sampling.max_tokens, self.capabilities.max_length))
        return
        yield

    monkeypatch.setattr("lmray.inference.engines._native.worker.NativeEngine.submit", submit)
    cli("chat", folder, "hello")
    cli("chat", folder, "hello", "--max-tokens", "7")
    assert limits == [(600, 6144), (7, 6144)]


def test_registered_model_with_and_without_adapter(cli, tiny_model, tmp_path):
    registry, model = Artifacts(open_store()), find_model(str(tiny_model))
    base = {"source": str(tiny_model), "digest": model.digest}
    registry.register("whole", tiny_model, base=base, kind="model")
    registry.register("関数", tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=3), base=base)
    for ref, folder in (("artifact:whole", tiny_model), ("artifact:whole:関数", f"{tiny_model}:関数")):
        expected = cli("chat", folder, "hello", "--max-tokens", "6")
        result = cli("chat", ref, "hello", "--max-tokens", "6")
        assert result.code == 0 and result.out == expected.out
    result = cli("chat", f"{tiny_model}:whole", "hello")
    assert result.code == 2 and "hint: lmray chat artifact:whole" in result.err


def test_adapter_rope_scaling_is_applied(cli, tiny_model, tmp_path, monkeypatch):
    folder, base = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=3), find_model(str(tiny_model))
    scaling = RopeScaling(rope_type="yarn", factor=2.0)
    entry = {"source": str(tiny_model), "digest": base.digest, "rope_scaling": dump(scaling)}
    Artifacts(open_store()).register("long", folder, base=entry)
    asked, load_model = [], load.load_model
    monkeypatch.setattr(load, "load_model", lambda *args, **more: asked.append(more) or load_model(*args, **more))
    assert cli("chat", f"{tiny_model}:long", "hello", "--max-tokens", "8").code == 0
    assert cli("chat", tiny_model, "hello", "--max-tokens", "8").code == 0
    assert [one["rope_scaling"] for one in asked] == [scaling, None]


def test_adapter_of_another_base_model_is_rejected(cli, tiny_model, tmp_path):
    folder = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=3)
    Artifacts(open_store()).register("other", folder, base={"source": "smollm2-135m", "digest": "d"})
    result = cli("chat", f"{tiny_model}:other", "hello")
    assert result.code == 2 and "was trained on `smollm2-135m`" in result.err


def test_endpoint_options_need_url(cli, tiny_model):
    result = cli("chat", tiny_model, "hello", "--model", "x")
    assert result.code == 2 and "a URL" in result.err


def test_local_chat_switches_from_adapter_to_base_model(cli, tiny_model, tmp_path, type_in):
    base = find_model(str(tiny_model))
    folder = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=3)
    Artifacts(open_store()).register("関数", folder, base={"source": str(tiny_model), "digest": base.digest})
    alone = [cli("chat", one, "hello", "--max-tokens", 8, "--json").out for one in (f"{tiny_model}:関数", tiny_model)]
    type_in("hello", "/reset", f"/model {tiny_model}", "hello")
    result = cli("chat", f"{tiny_model}:関数", "--max-tokens", 8)
    answers = [json.loads(one)["answer"] for one in alone]
    assert (result.code, result.out) == (0, "".join(f"{answer}\n" for answer in answers))
    assert answers[0] != answers[1]
    assert json.loads(alone[0])["usage"]["completion_tokens"] == 8
    assert json.loads(alone[0])["finish_reason"] == "length"


def test_ctrl_c_during_local_generation_frees_slot(cli, tiny_model, type_in, monkeypatch):
    submit, presses = NativeEngine.submit, [True]

    async def interrupted(self, request):
        async for event in submit(self, request):
            yield event
            if presses:
                presses.pop()
                signal.raise_signal(signal.SIGINT)

    monkeypatch.setattr(NativeEngine, "submit", interrupted)
    type_in("hello", "again")
    result = cli("chat", tiny_model, "--max-tokens", 8)
    assert result.code == 0 and result.err.count("(stopped)") == 1
    assert len(result.out) > 2


@pytest.mark.parametrize("options", [("--temperature", -1), ("--system", "x" * 5000)])
def test_invalid_local_request_exits_2(cli, tiny_model, options):
    assert cli("chat", tiny_model, "hello", *options).code == 2
