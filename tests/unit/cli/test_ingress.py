"""The client behind an ingress, with a scripted Jobs API. tests/cluster/test_ingress.py has a real nginx and Ray."""

from __future__ import annotations

import json
import os
import pickle
import ssl
import threading
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from lmray.errors import ConfigError, RemoteError
from lmray.on_ray.jobs import submission, transport
from lmray.on_ray.jobs.client import connect, convert_api_errors, query_dashboard
from lmray.on_ray.jobs.submission import Run
from lmray.store.storage.target import SavedCluster, get_cluster_file, parse_headers, read_saved_cluster, save_cluster
from lmray.testing.listening import free_port
from tests.certificates import make_certificate

SECRET = "hunter2-of-the-login"
CUT = (0, {}, "")
"""The reply that closes the connection instead."""


def reply(tree):
    return 200, {"Content-Type": "application/json"}, json.dumps(tree)


def describe_job(status):
    return reply({"type": "SUBMISSION", "submission_id": "big", "entrypoint": "train", "status": status})


class Handler(BaseHTTPRequestHandler):
    def answer(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append(self)
        replies = next((replies for end, replies in self.server.replies.items() if self.path.endswith(end)), None)
        replies = replies or [self.server.replies.get(self.command, [(404, {}, "")])[0]]
        status, headers, text = replies.pop(0) if len(replies) > 1 else replies[0]
        if status:
            self.send_response(status)
            for name, value in {**headers, "Content-Length": len(text.encode())}.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(text.encode())

    do_GET = do_PUT = do_POST = answer

    def log_message(self, *_):
        pass


@pytest.fixture
def serve(monkeypatch, tmp_path):
    """Starts a server. Its `replies` has a list for each end of a path or each method, whose last reply stays."""
    for name in list(os.environ):
        if name.startswith("RAY_") or name.lower().endswith("_proxy") or name in transport.CA_VARIABLES:
            monkeypatch.delenv(name)
    # As with RAY_AUTH_MODE=disabled, which Ray reads only on import. From 2.61 on, its client wants a token by default.
    monkeypatch.setattr("ray._private.authentication.authentication_utils.is_token_auth_enabled", lambda: False)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(transport, "RETRY_PAUSES_S", (0, 0))
    monkeypatch.setattr(submission, "POLL_S", 0)
    monkeypatch.setattr(submission, "MAX_LOG_PAUSE_S", 0)

    def start(certificate=None):
        server = stack.enter_context(HTTPServer(("127.0.0.1", 0), Handler))
        server.url = f"http{'s' if certificate else ''}://127.0.0.1:{server.server_port}/ray"
        server.requests = []
        server.replies = {"/ray/api/version": [reply({"ray_version": "2.60.1"})]}
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(*certificate)
            server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.002,), daemon=True).start()
        stack.callback(server.shutdown)
        return server

    with ExitStack() as stack:
        yield start


def save(server, headers=f"X-Login: {SECRET}\n", **files):
    Path("headers").write_text(headers)
    save_cluster(SavedCluster(server.url, headers_file=str(Path("headers").absolute()), **files))


def submit_folder(url):
    Path("project").mkdir(exist_ok=True)
    Path("project/rows.csv").write_text("a,b\n")
    with convert_api_errors(url):
        connect(url).submit_job(entrypoint="train", runtime_env={"working_dir": "project"})


def test_following_survives_closed_connections_and_repeats_no_line(serve, caplog):
    server = serve()
    logs = ["same\nsa", "", "same\nsame\n", "same\nsame\n", "rotated\n", "rotated\nend"]
    server.replies["/logs"] = [reply({"logs": log}) for log in logs]
    server.replies["/logs"][1:1] = [CUT] * 4
    server.replies["/big"] = [(502, {}, ""), *[describe_job("RUNNING")] * 6, describe_job("SUCCEEDED")]

    assert list(Run("big", connect(server.url)).follow()) == ["same\n", "same\n", "rotated\n", "end"]
    assert caplog.text.count("trying again") == 1


def test_a_long_log_is_fetched_less_often_but_whole_at_the_end(serve, monkeypatch):
    monkeypatch.setattr(submission, "MAX_LOG_PAUSE_S", 600)
    monkeypatch.setattr(submission, "LOG_CHARS_PER_S", 0.001)
    server = serve()
    server.replies["/logs"] = [reply({"logs": "first\n"}), reply({"logs": "first\nlast\n"})]
    server.replies["/big"] = [*[describe_job("RUNNING")] * 4, describe_job("FAILED")]

    assert "".join(Run("big", connect(server.url)).follow()) == "first\nlast\n"
    assert sum(request.path.endswith("/logs") for request in server.requests) == 2


def test_following_ends_for_an_unknown_job_and_after_a_long_outage(serve, monkeypatch, caplog):
    server = serve()
    run = Run("big", connect(server.url))
    server.replies["/big"] = [(404, {}, "Job big does not exist"), describe_job("FAILED")]
    with pytest.raises(RemoteError, match="does not exist"):
        list(run.follow())
    assert "trying again" not in caplog.text

    monkeypatch.setattr(submission, "MAX_OUTAGE_S", 0)
    server.replies["/big"] = [(502, {"Content-Type": "text/html"}, "<html>\n")]
    with pytest.raises(RemoteError, match="502: Bad Gateway"):
        list(run.follow())


def test_waiting_counts_only_the_polls_that_are_missed_in_a_row(serve, monkeypatch):
    monkeypatch.setattr(submission, "MAX_MISSED_POLLS", 2)
    server = serve()
    run = Run("big", connect(server.url))
    missed = (500, {}, "broken")
    server.replies["/big"] = [missed, missed, describe_job("RUNNING"), missed, missed, describe_job("SUCCEEDED")]
    assert run.wait() == "succeeded"

    server.replies["/big"] = [missed, missed, missed, describe_job("SUCCEEDED")]
    with pytest.raises(RemoteError, match="broken"):
        run.wait()


def test_saved_headers_go_with_every_request_and_to_no_other_address(serve):
    server = serve()
    other = serve()
    server.replies |= {"PUT": [(200, {}, "")], "POST": [reply({"job_id": "big", "submission_id": "big"})]}
    save(server)

    submit_folder(server.url)
    query_dashboard(pickle.loads(pickle.dumps(connect(server.url))), "/api/v0/logs/file")
    assert {request.command for request in server.requests} == {"GET", "PUT", "POST"}
    assert {request.headers["X-Login"] for request in server.requests} == {SECRET}

    other.replies = server.replies
    connect(other.url)
    connect(server.url.replace("/ray", "/team/ray"))
    assert "X-Login" not in other.requests[-1].headers
    assert "X-Login" not in server.requests[-1].headers


def test_a_renewed_header_is_used_and_the_shell_overrides_by_name(serve, monkeypatch):
    server = serve()
    save(server, "X-Login: old\nX-Team: search\n")
    monkeypatch.setenv("RAY_JOB_HEADERS", '{"x-team": "ads"}')
    client = connect(server.url)

    for text in ("X-Login: new\nX-Team: search\n", ""):
        Path("headers").write_text(text)
        query_dashboard(client, "/nodes")
        assert server.requests[-1].headers["X-Login"] == "new"
        assert server.requests[-1].headers.get_all("X-Team") == ["ads"]


def test_rays_token_gives_way_to_the_login_of_an_ingress(serve):
    server = serve()
    Path("token").write_text("of-ray")
    save(server, "authorization: Bearer of-the-ingress", token_file="token")
    connect(server.url)
    assert server.requests[-1].headers.get_all("Authorization") == ["Bearer of-the-ingress"]
    assert server.requests[-1].headers["X-Ray-Authorization"] == "Bearer of-ray"


def test_a_redirect_is_followed_only_within_the_address(serve):
    server = serve()
    other = serve()
    save(server)
    server.replies["/moved"] = [(307, {"Location": "/ray/api/version"}, "")]
    assert query_dashboard(connect(server.url), "/moved") == {"ray_version": "2.60.1"}

    server.replies["PUT"] = [(307, {"Location": f"{other.url}/login?state=private"}, "")]
    with pytest.raises(RemoteError, match=f"redirects to {other.url}/login ") as caught:
        submit_folder(server.url)
    assert "--headers-file" in caught.value.hint
    assert "private" not in str(caught.value)
    assert other.requests == []


def test_what_is_within_an_address():
    inside = ["http://head/ray/api", "http://HEAD:80/ray/", "https://head/ray/api"]
    outside = ["http://head/rays", "http://head/ray/../x", "http://head/ray/%2e%2e/x", "http://head:81/ray/"]
    outside += ["http://head.other/ray/", "http://other\\@head/ray/", "https://head:8443/ray/", "http://head:x/ray/"]
    assert [url for url in inside + outside if transport.is_within(url, "http://head/ray")] == inside
    assert not transport.is_within("http://head/ray/api", "https://head/ray")


def test_a_proxys_reply_names_its_remedy_and_no_secret(serve):
    server = serve()
    save(server, f"Cookie: session={SECRET}; theme=dark")
    page = {"Content-Type": "text/html"}
    cases = [
        ("PUT", (413, page, "<html>"), "client_max_body_size"),
        ("PUT", CUT, "client_max_body_size"),
        ("PUT", (400, {}, f"unknown session {SECRET}"), "unknown session [redacted]"),
        ("/ray/api/version", (401, page, SECRET), "--headers-file"),
        ("/ray/api/version", (403, page, SECRET), "--headers-file"),
        ("/ray/api/version", (401, {}, "Unauthorized: Missing authentication token"), "get-auth-token"),
        ("/ray/api/version", (200, page, "<form>"), "login form"),
        ("/ray/api/version", (404, page, ""), "path prefix"),
        ("/ray/api/version", (502, page, ""), "head is up"),
        ("/ray/api/version", (301, {"Location": "/new/api/version"}, ""), f"connect {server.url[:-4]}/new`"),
    ]
    for key, answer, remedy in cases:
        server.replies[key] = [answer]
        with pytest.raises(RemoteError) as caught:
            submit_folder(server.url)
        assert remedy in str(caught.value)
        assert SECRET not in f"{caught.value} {caught.value.__cause__}"


def test_a_proxys_401_is_not_called_a_missing_token(serve):
    server = serve()
    server.replies["/ray/api/version"] = [(401, {"Content-Type": "text/html"}, "<html>")]
    with pytest.raises(RemoteError, match=r"was refused \(401\).*proxy"):
        connect(server.url)


def test_the_shells_proxy_is_used_and_named_if_it_fails(serve, monkeypatch):
    server = serve()
    proxy = serve()
    monkeypatch.setenv("HTTP_PROXY", proxy.url.removesuffix("/ray"))
    proxy.replies |= {"/big": [describe_job("SUCCEEDED")], "/logs": [reply({"logs": "line\n"})]}
    remote = "http://cluster.invalid/ray"  # only the proxy gets this name
    assert list(Run("big", connect(remote)).follow()) == ["line\n"]

    monkeypatch.setenv("HTTP_PROXY", f"http://me:{SECRET}@127.0.0.1:{free_port()}")
    with pytest.raises(RemoteError, match="NO_PROXY") as caught:
        connect(remote)
    assert SECRET not in str(caught.value)

    connect(server.url)  # a tunnel's token stays on this machine
    assert server.requests


@pytest.mark.integration  # it starts openssl, and loads the public CAs
def test_a_ca_bundle_is_trusted_for_the_saved_address_only(serve, monkeypatch, tmp_path):
    certificate = make_certificate(tmp_path)
    server = serve(certificate)
    other = serve(certificate)
    save_cluster(SavedCluster(server.url, ca_bundle=str(certificate[0])))

    connect(server.url)
    with pytest.raises(RemoteError, match=r"(?s)not trusted.*--ca-bundle"):
        connect(other.url)
    with pytest.raises(RemoteError, match=r"(?s)handshake.*http://"):
        connect(serve().url.replace("http:", "https:"))

    monkeypatch.setenv("SSL_CERT_FILE", str(certificate[0]))
    connect(other.url)


@pytest.mark.parametrize(
    ("options", "content", "fact"),
    [
        ("https://127.0.0.1:1 --ca-bundle file", "no certificate", "PEM"),
        ("https://127.0.0.1:1 --ca-bundle missing", "", "cannot be read"),
        ("http://127.0.0.1:1 --ca-bundle file", "", "https://"),
        ("http://127.0.0.1:1 --headers-file file", f"# mine\nA: b\n{SECRET}", "line 3"),
        ("http://127.0.0.1:1 --headers-file file", "\n", "no header"),
        ("--headers-file file", "A: b", "URL"),
    ],
)
def test_connect_refuses_an_invalid_file_without_quoting_it(cli, tmp_path, monkeypatch, options, content, fact):
    monkeypatch.chdir(tmp_path)
    Path("file").write_text(content)
    refused = cli("connect", *options.split())
    assert refused.code == 2
    assert fact in refused.err
    assert SECRET not in refused.err
    assert not get_cluster_file().exists()


def test_headers_are_lines_or_json():
    for text in ("# mine\r\nA: b:c\r\n\r\nD:e\r\n", ' {"A": "b:c", "D": "e"}'):
        assert parse_headers(text, "file") == {"A": "b:c", "D": "e"}
    for text in ("A:", "A B: c", "A: é", "A: b\na: c", '{"A": 1}', '{"A": "b\\nC: d"}', '{"A": "b", "A": "c"}', "{A"):
        with pytest.raises(ConfigError):
            parse_headers(text, "file")


def test_a_cluster_that_an_earlier_release_saved_opens():
    get_cluster_file().parent.mkdir(parents=True, exist_ok=True)
    get_cluster_file().write_text('{"address": "http://head:8265", "token_file": "/token", "runtime_env": null}')
    assert read_saved_cluster() == SavedCluster("http://head:8265", "/token")
