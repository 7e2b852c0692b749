"""How a chat server is reached: headers from a file, a company's CA, and Azure's address."""

from __future__ import annotations

import ssl
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from fastapi import Response
from fastapi.responses import JSONResponse

from lmray.components.tasks._judge.config import ChatServer
from lmray.config import Document, decode
from lmray.errors import ConfigError
from lmray.store.storage.target import CA_VARIABLES
from tests.certificates import make_certificate
from tests.unit.evaluate.hosted.test_session import ask

pytestmark = pytest.mark.integration
TOKEN = 'gw/0123"456789abcdef'


@pytest.fixture
def headers_file(tmp_path):
    path = tmp_path / "headers"
    path.write_text(f"X-Auth: Token {TOKEN}\nX-Team: customer-support\ncontent-length: 1\n")
    return str(path)


def test_headers_are_sent_and_only_credentials_are_removed_from_replies(server, headers_file):
    server.reply = {"a": "customer-support", "b": f"It is {TOKEN}"}.get
    assert [one.reply.text for one in ask(server, "ab", headers_file=headers_file)] == ["customer-support", "It is ***"]
    assert (server.headers[0]["x-auth"], server.headers[0]["x-team"]) == (f"Token {TOKEN}", "customer-support")

    server.reply = lambda text: JSONResponse({"error": {"message": f"{TOKEN} is not of customer-support"}}, 401)
    with pytest.raises(ConfigError, match=r"(?s)\*\*\* is not of \*\*\*.*headers_file"):
        ask(server, "c", headers_file=headers_file)


def test_a_header_is_a_credential_by_the_words_of_its_name(server, tmp_path):
    plain = ["x-portkey-trace-id", "x-portkey-provider", "X-Author", "X-Auth-User", "Idempotency-Key", "X-Tokenizer"]
    secret = ["x-portkey-api-key", "X-Gateway-Credential", "apikey", "Helicone-Auth", "X-AuthToken", "Cookie"]
    values = [f"customer_support_{number:02}" for number in range(len(plain + secret))]
    (tmp_path / "headers").write_text("\n".join(map("{}: {}".format, plain + secret, values, strict=True)))
    server.reply = str
    (outcome,) = ask(server, [" ".join(values)], headers_file=str(tmp_path / "headers"))
    assert outcome.reply.text.split() == values[: len(plain)] + ["***"] * len(secret)


def test_headers_follow_no_redirect(server, headers_file):
    server.reply = lambda text: Response("", 307, {"Location": f"{server.url}/v1/chat/completions"})
    with pytest.raises(ConfigError, match="307"):
        ask(server, "a", headers_file=headers_file)
    assert len(server.requests) == 1


@pytest.mark.parametrize(
    ("field", "content", "found"),
    [
        ("headers_file", "secret-without-a-name", "line 1"),
        ("headers_file", "authorization: secret", "api_key_file"),
        ("headers_file", None, "cannot be read"),
        ("ca_bundle", "secret", "no valid certificate"),
        ("ca_bundle", None, "cannot be read"),
    ],
)
def test_a_bad_file_is_named_and_not_quoted(server, tmp_path, field, content, found):
    if content is not None:
        (tmp_path / "file").write_text(content)
    with pytest.raises(ConfigError, match=rf"(?s)server\.{field}.*{found}") as caught:
        ask(server, "a", **{field: str(tmp_path / "file")})
    assert "secret" not in str(caught.value) and not server.requests


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        content = b'{"choices": [{"message": {"content": "trusted"}}]}'
        self.send_response(200)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *arguments):
        pass


@pytest.mark.parametrize("setting", ["ca_bundle", "REQUESTS_CA_BUNDLE"])
def test_a_company_ca_is_trusted_only_if_it_is_given(server, tmp_path, monkeypatch, setting):
    for name in CA_VARIABLES:
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    # The test session shares one context among all clients, which would pass this test's CA on to others.
    monkeypatch.setattr(
        ssl, "create_default_context", getattr(ssl.create_default_context, "__wrapped__", ssl.create_default_context)
    )
    certificate, key = make_certificate(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)

    with HTTPServer(("127.0.0.1", 0), Handler) as secure:
        secure.socket = context.wrap_socket(secure.socket, server_side=True)
        threading.Thread(target=secure.serve_forever, args=(0.01,), daemon=True).start()
        server.section = {"url": f"https://127.0.0.1:{secure.server_port}/v1"}
        try:
            with pytest.raises(ConfigError, match=r"(?s)certificate.*server\.ca_bundle"):
                ask(server, "a")

            if setting == "ca_bundle":
                server.section[setting] = str(certificate)
            else:
                monkeypatch.setenv(setting, str(certificate))
            assert ask(server, "a")[0].reply.text == "trusted"
        finally:
            secure.shutdown()


def test_azure_address_of_a_deployment_gets_the_address_that_works(server):
    url = "https://team.openai.azure.com/openai/deployments/big/chat/completions?api-version=2024-10-21"
    with pytest.raises(ConfigError, match=r"use `https://team\.openai\.azure\.com/openai/v1`"):
        decode(ChatServer, Document("job", {"url": url}))
    assert ChatServer(url="https://team.openai.azure.com/openai/v1/").azure_hint is None

    server.section["url"] += "/gateway/openai/deployments/big"
    with pytest.raises(ConfigError, match=f"use `{server.url}/gateway/openai/v1`"):
        ask(server, "a")
