"""Scores and validation errors of each reward."""

from __future__ import annotations

import json
import traceback
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

import pytest

from lmray.components.rewards import endpoint
from lmray.components.rewards.base import RewardInput
from lmray.components.rewards.endpoint import Endpoint
from lmray.components.rewards.exact_match import ExactMatch
from lmray.components.rewards.json_match import JsonMatch
from lmray.components.rewards.json_schema import JsonSchema
from lmray.components.rewards.length import Length
from lmray.components.rewards.python import Python
from lmray.components.rewards.regex import Regex
from lmray.data.base import Example
from lmray.errors import ConfigError, RemoteError

CALL = {"name": "area", "arguments": {"base": [10], "unit": ["cm", ""]}}


def make_input(text: str, *, expected: str = "The red one", accepted=None, **columns) -> RewardInput:
    turns = ({"role": "user", "content": "which?"}, {"role": "assistant", "content": expected})
    return RewardInput(Example(turns, "data:1", columns, accepted), text, len(text.split()))


@pytest.mark.parametrize(
    ("reward", "text", "expected"),
    [
        (ExactMatch(), "red one.", 1.0),
        (ExactMatch(strict=True), "red one.", 0.0),
        (ExactMatch(strict=True), " The red one ", 1.0),
        (Regex(pattern="^red.*one$"), "red\nand one", 1.0),
        (Regex(pattern="^one"), "red one", 0.0),
        (Length(short=2, long=6), "a b", 1.0),
        (Length(short=2, long=6), "a b c d e", 0.25),
        (Length(short=2, long=6), "a b c d e f g", 0.0),
        (JsonSchema(json_schema={"type": "object", "required": ["a"]}), '{"a": 1}', 1.0),
        (JsonSchema(json_schema={"type": "object", "required": ["a"]}), '{"b": 1}', 0.0),
        (JsonSchema(json_schema={"type": "object"}), "so: {}", 0.0),
    ],
    ids=repr,
)
def test_reward_values(reward, text, expected):
    assert reward.score(make_input(text)) == expected


def test_right_function_name_gets_partial_reward():
    right, named, none = (
        make_input(json.dumps(call), accepted=CALL)
        for call in (
            {"name": "area", "arguments": {"base": 10}},
            {"name": "area", "arguments": {"base": 11}},
            {"name": "volume", "arguments": {"base": 10}},
        )
    )
    assert [JsonMatch().score(one) for one in (right, named, none)] == [1.0, 0.0, 0.0]
    assert [JsonMatch(name_share=0.2).score(one) for one in (right, named, none)] == [1.0, 0.2, 0.0]


@pytest.mark.parametrize(
    ("make", "found"),
    [
        (lambda: Regex(pattern="("), "not a valid regular expression"),
        (lambda: JsonSchema(json_schema={"type": "thing"}), "not a valid JSON schema"),
        (lambda: JsonSchema(json_schema={"$ref": "http://127.0.0.1/other"}), "external schema"),
        (lambda: Length(short=5, long=5), "greater than `short`"),
        (lambda: Python(function="os.system"), "PACKAGE.MODULE:FUNCTION"),
        (lambda: Endpoint(url="127.0.0.1:80"), "not a valid URL"),
    ],
)
def test_invalid_settings_are_rejected(make, found):
    with pytest.raises(ValueError, match=found):
        make()


def function(name: str) -> Python:
    return Python(function=f"tests.unit.components.rewards.functions:{name}")


def test_function_receives_the_arguments_it_names():
    answers = [make_input("which?: t1", topic="t1"), make_input("which?: t1", topic="t2")]
    assert function("same_topic").make_scorer(storage=None, device="cpu")(answers) == [1.0, 0.0]
    assert function("number_of_words").make_scorer(storage=None, device="cpu")(answers) == [2.0, 2.0]


def test_check_reports_missing_or_uncallable_function():
    for name, found in (("missing", "AttributeError"), ("NUMBER", "not a function.*int")):
        with pytest.raises(ConfigError, match=found):
            function(name).check(storage=None)
    with pytest.raises(ConfigError, match="ModuleNotFoundError"):
        Python(function="no_such_module:f").check(storage=None)


@pytest.mark.parametrize(
    ("name", "found"),
    [
        ("too_few", "1 numbers for 2 completions"),
        ("not_finite", "returned nan"),
        ("failing", "RuntimeError: no such word"),
    ],
)
def test_failing_function_is_reported(name, found):
    with pytest.raises(ConfigError, match=found):
        function(name).make_scorer(storage=None, device="cpu")([make_input("a"), make_input("b")])


@pytest.fixture
def scorer():
    """A loopback server that returns its `replies` in turn and records the requests."""

    class Scorer(BaseHTTPRequestHandler):
        def do_POST(self):
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            server.requests.append((self.headers.get("Authorization"), body))
            status, reply, *retry_after = server.replies.pop(0) if server.replies else (200, None)
            rewards = {"rewards": [float(len(one["answer"])) for one in body["answers"]]}
            content = json.dumps(rewards if reply is None else reply).encode()
            self.send_response(status)
            for value in retry_after:
                self.send_header("Retry-After", value)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        def log_message(self, *_):
            pass

    server = HTTPServer(("127.0.0.1", 0), Scorer)
    server.requests, server.replies = [], []
    Thread(target=server.serve_forever, args=(0.002,), daemon=True).start()
    yield server
    server.shutdown()
    server.server_close()


def test_endpoint_scores_in_batches_and_retries_when_busy(scorer, tmp_path, monkeypatch):
    monkeypatch.setattr(endpoint.time, "sleep", lambda seconds: None)
    (tmp_path / "key").write_text("secret\n")
    scorer.replies += [(503, {}), (200, None)]
    url = f"http://127.0.0.1:{scorer.server_port}/score"
    reward = Endpoint(url=url, api_key_file=str(tmp_path / "key"), batch_size=2)
    reward.check(storage=None)
    assert reward.make_scorer(storage=None, device="cpu")([make_input("a"), make_input("bb"), make_input("ccc")]) == [
        1.0,
        2.0,
        3.0,
    ]
    assert [len(body["answers"]) for _, body in scorer.requests] == [2, 2, 1]
    assert {key for key, _ in scorer.requests} == {"Bearer secret"}
    assert scorer.requests[0][1]["answers"][0] == {"prompt": "which?", "answer": "a", "expected": "The red one"}


@pytest.mark.parametrize(
    ("reply", "found"),
    [
        ((400, {"error": "no"}), "HTTP 400"),
        ((200, {"rewards": [1.0, 2.0]}), "invalid response"),
        ((200, {"rewards": ["much"]}), "invalid response"),
        ((200, [1.0]), "invalid response"),
    ],
)
def test_invalid_endpoint_response_is_an_error(scorer, reply, found):
    scorer.replies.append(reply)
    with pytest.raises(RemoteError, match=found):
        Endpoint(url=f"http://127.0.0.1:{scorer.server_port}").make_scorer(storage=None, device="cpu")(
            [make_input("a")]
        )


def test_endpoint_waits_for_as_long_as_the_service_asks(scorer, monkeypatch):
    pauses = []
    monkeypatch.setattr(endpoint.time, "sleep", pauses.append)
    monkeypatch.setattr(endpoint.time, "time", lambda: 20.0)
    scorer.replies += [(429, {}, "7"), (503, {}, "Thu, 01 Jan 1970 00:01:00 GMT"), (429, {}, "0"), (502, {}, "soon")]
    score = Endpoint(url=f"http://127.0.0.1:{scorer.server_port}").make_scorer(storage=None, device="cpu")

    assert score([make_input("abc")]) == [3.0]
    assert pauses == [7.0, 40.0, 2.0, 4.0]


def test_endpoint_refuses_a_long_wait_without_showing_its_url(scorer):
    scorer.replies.append((429, {}, "3600"))
    url = f"http://127.0.0.1:{scorer.server_port}/score?key=hidden"
    with pytest.raises(RemoteError, match=r"429.*3600 s") as caught:
        Endpoint(url=url).make_scorer(storage=None, device="cpu")([make_input("a")])

    assert len(scorer.requests) == 1
    assert "hidden" not in "".join(traceback.format_exception(caught.value))


def test_endpoint_that_stays_unreachable_is_tried_again_and_reported(scorer, monkeypatch):
    pauses = []
    monkeypatch.setattr(endpoint.time, "sleep", pauses.append)
    scorer.shutdown()
    scorer.server_close()
    score = Endpoint(url=f"http://127.0.0.1:{scorer.server_port}").make_scorer(storage=None, device="cpu")

    with pytest.raises(RemoteError, match="is not responding"):
        score([make_input("a")])
    assert pauses == [0.5, 1.0, 2.0, 4.0]


def test_endpoint_gives_up_after_max_attempts(scorer, monkeypatch):
    monkeypatch.setattr(endpoint.time, "sleep", lambda seconds: None)
    scorer.replies += [(503, {})] * endpoint.MAX_ATTEMPTS
    with pytest.raises(RemoteError, match="HTTP 503"):
        Endpoint(url=f"http://127.0.0.1:{scorer.server_port}").make_scorer(storage=None, device="cpu")(
            [make_input("a")]
        )
    assert len(scorer.requests) == endpoint.MAX_ATTEMPTS
