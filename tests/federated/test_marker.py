"""No message of a site holds text of its rows, whatever the server sends.

Flower starts a process for each message. So all but the last test call the real ClientApp in this process, with real
Flower messages; the last records the bytes between a real site and a real server.
"""

from __future__ import annotations

import copy
import json
import shutil
import socket
import sys
import threading
from contextlib import suppress
from hashlib import sha256

import pytest
import yaml

pytest.importorskip("flwr", reason="needs flwr, in a separate environment: `make test-flower` makes one")

from flwr.app import ConfigRecord, Context, Message, RecordDict
from flwr.clientapp.client_app import LoadClientAppError
from flwr.common.serde import message_to_proto
from flwr.proto.node_pb2 import NodeInfo
from flwr.supercore.task_identity import TaskIdentity
from flwr.supernode import cli
from flwr.supernode.runtime import run_clientapp

from lmray.config import dump
from lmray.config.tree import merge
from lmray.errors import ConfigError, RemoteError
from lmray.federate.flower import server
from lmray.federate.flower.client import app
from lmray.federate.flower.node import run_client_app
from lmray.federate.flower.policy import POLICY_VARIABLE, read_policy
from lmray.federate.flower.site import SiteHandler
from lmray.federate.flower.wire import from_record, to_record
from lmray.job import FederateJob
from lmray.testing.tiny import tiny_model_folder
from tests.federated.test_flower import TIMEOUT_S, TOOLS, Federation
from tests.unit.federate.marked import MARKER, RAISING_TEMPLATE, list_text_fields, make_tree, write_site

pytestmark = pytest.mark.timeout(2 * TIMEOUT_S)
ROUND = {"round": 1, "since": 1, "begins": 0, "ends": 1, "changes": {}}
REQUESTS = {"query.means": {}, "train": ROUND, "evaluate": {"config": {}, "is_last": True}}
SECURE = {
    "sites": [{"name": "north"}, {"name": "south"}],
    "aggregator": "fedavg",
    "protect": {"secure_aggregation": True, "max_norm_ratio": None, "tolerance": None},
}
SETUP = {"stage": "setup", "sample_num": 2, "share_num": 2, "threshold": 2, "max_weight": 4.0}
SETUP |= {"clipping_range": 4.0, "target_range": 2**22, "mod_range": 2**32}


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return tiny_model_folder(tmp_path_factory.mktemp("tiny") / "model")


class Grid:
    """Flower's grid, with sites in this process. It fails on any reply that holds the marker."""

    def __init__(self, monkeypatch):
        self.policies = {}
        self.registered = {}
        self.replies = []
        self._monkeypatch = monkeypatch
        self._contexts = {}

    def add_site(self, policy, registered=""):
        node = 11 + len(self.policies)
        self.registered[node] = registered
        self.policies[node] = policy
        self._contexts[node] = Context(1, node, {}, RecordDict(), {})
        return node

    def get_node_ids(self):
        return list(self.policies)

    def get_nodes(self):
        return [NodeInfo(node_id=node, name=name) for node, name in self.registered.items()]

    def push_messages(self, messages):
        (message,) = messages
        node = message.metadata.dst_node_id
        self._monkeypatch.setenv(POLICY_VARIABLE, str(self.policies[node]))
        reply = app(copy.deepcopy(message), self._contexts[node])
        reply.metadata._src_node_id = node
        assert MARKER.encode() not in message_to_proto(reply).SerializeToString()
        self.replies.append(reply)
        return [len(self.replies) - 1]

    def pull_messages(self, ids):
        return [self.replies[index] for index in ids]

    def send(self, node, kind, content):
        (index,) = self.push_messages([Message(content, dst_node_id=node, message_type=kind)])
        return self.replies[index]

    def ask(self, node, kind, tree, request):
        """The header of the reply."""
        return from_record(self.send(node, kind, to_record({"job": tree, "asked": request})).content)[0]


@pytest.fixture
def grid(monkeypatch, tmp_path):
    for name in ("_run_id", "_task_id", "_node_id"):
        monkeypatch.setattr(TaskIdentity, name, 1, raising=False)
    monkeypatch.setenv("LMRAY_STORE", str(tmp_path / "store"))
    monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    return Grid(monkeypatch)


def read_log(folder, part, site="north"):
    paths = sorted((folder / f"{MARKER}-store-{site}" / "sites" / site / part).iterdir())
    return [path.read_text() for path in paths]


@pytest.mark.filterwarnings("ignore:The following .*_pattern keys did not match")
def test_no_text_field_brings_a_row_out(grid, model, tmp_path):
    """The site agrees even to a template that raises its rows, so that the refusals are not all that is tested."""
    secret = tmp_path / "secret.j2"
    secret.write_text(f"{{{{ raise_exception('{MARKER}') }}}}")
    node = grid.add_site(write_site(tmp_path, model, templates=[RAISING_TEMPLATE]))
    policy = read_policy(grid.policies[node])
    ordinary = make_tree(model)
    seen = set()
    failed_on_rows = set()

    for field, make in list_text_fields():
        for text in (RAISING_TEMPLATE, str(secret), "notes", "absent"):
            tree = merge(ordinary, make(text))
            try:
                decoded = json.dumps(dump(policy.decode_job(tree)))
            except ConfigError:
                assert grid.ask(node, "query.means", tree, {})["final"]
                continue
            if decoded in seen:  # the site removed the field
                continue

            seen.add(decoded)
            if field != "name":
                tree["name"] = f"run-{len(seen)}"
            for kind, request in REQUESTS.items():
                if "error" in grid.ask(node, kind, tree, request) and MARKER in read_log(tmp_path, "errors")[-1]:
                    failed_on_rows.add(field)

    tasks = ("[accuracy].labels", "[macro_f1].labels", "[multiple_choice].column")
    assert failed_on_rows >= {"job.model.chat_template", "job.data.eval.by", *(f"job.evaluate.tasks{t}" for t in tasks)}
    assert len(read_log(tmp_path, "sent")) == len(grid.replies)


def test_exception_of_any_library_becomes_a_code(grid, model, tmp_path, monkeypatch):
    def fail(*arguments):
        raise KeyError(MARKER)

    monkeypatch.setattr(SiteHandler, "train", fail)
    node = grid.add_site(write_site(tmp_path, model))
    assert grid.ask(node, "train", make_tree(model), ROUND) == {"error": "failed", "final": False}
    assert MARKER in read_log(tmp_path, "errors")[-1]
    assert grid.ask(node, "query.other", {}, {})["error"] == "failed"
    assert grid.send(node, "train", RecordDict({"secaggplus_configs": ConfigRecord()})).error.reason == "failed"


def test_site_that_cannot_log_sends_only_a_code(grid, model, tmp_path):
    node = grid.add_site(write_site(tmp_path, model))
    (tmp_path / f"{MARKER}-store-north").write_text("a file, not a folder")
    assert grid.ask(node, "query", {}, {}) == {"error": "storage_failed", "final": False}

    grid.policies[node].write_text(f"{MARKER}: 1")
    assert grid.ask(node, "query", {}, {}) == {"error": "invalid_policy", "final": False}


def test_failed_import_gets_the_fixed_text_of_flower(monkeypatch):
    for name in ("install_from_fab", "get_load_client_app_fn"):  # to restore them
        monkeypatch.setattr(run_clientapp, name, getattr(run_clientapp, name))
    monkeypatch.setattr(cli, "flwr_clientapp", lambda: run_clientapp.get_load_client_app_fn()())
    monkeypatch.setitem(sys.modules, "lmray.federate.flower.client", None)
    with pytest.raises(LoadClientAppError):
        run_client_app()


@pytest.mark.parametrize("registered", ["", "south", "stranger"])
def test_a_node_is_only_the_site_under_whose_name_it_is_registered(grid, model, tmp_path, monkeypatch, registered):
    monkeypatch.setattr(server, "WAIT_S", 0.0)
    link = {"address": "127.0.0.1:9092", "root_certificates": "ca.pem"}
    job = FederateJob.model_validate(make_tree(model, superlink=link, sites=SECURE["sites"]))
    north = write_site(tmp_path, model, "north")
    nodes = server.Nodes(grid, job)

    other = grid.add_site(north, registered)
    with pytest.raises(RemoteError, match=r"0 of 2 sites(?s:.*)--name NAME"):
        nodes.describe_sites()
    grid.add_site(north, "north")
    assert [one["means"]["site"]["name"] for one in nodes.describe_sites()] == ["north"]

    to_other = [reply for reply in grid.replies if reply.metadata.src_node_id == other]
    assert all(reply.metadata.message_type == "query" for reply in to_other), "it must not get the job"


def test_a_site_cannot_describe_itself_as_another(grid, model, tmp_path, monkeypatch):
    monkeypatch.setattr(SiteHandler, "describe", lambda *_: ({"means": {"site": {"name": "south"}}}, b""))
    grid.add_site(write_site(tmp_path, model, "north"), "north")
    with pytest.raises(RemoteError, match="another name"):
        server.Nodes(grid, FederateJob.model_validate(make_tree(model))).describe_sites()


@pytest.mark.parametrize("fields", [{"protect": {"tolerance": None}}, SECURE], ids=["plain", "secure"])
def test_honest_federation_succeeds_and_is_logged(grid, model, tmp_path, fields):
    tree = merge(make_tree(model, **fields), {"rounds": 2, "job": {"evaluate": {"tasks": ["loss", "accuracy"]}}})
    job = FederateJob.model_validate(tree)
    for site in job.sites:
        grid.add_site(write_site(tmp_path, model, site.name, require_secure_aggregation=job.protect.secure_aggregation))

    server.main(grid, Context(1, 1, {}, RecordDict(), {server.JOB: json.dumps(tree)}))

    run = tmp_path / "store" / "runs" / "across"
    result = json.loads((run / "result.json").read_text())
    assert {"eval.loss", "eval.accuracy", "base.accuracy"} <= result["metrics"].keys()
    assert result["details"]["base"]["source"] == str(model)
    entries = [json.loads(text) for site in job.sites for text in read_log(tmp_path, "sent", site.name)]
    assert len(entries) == len(grid.replies)
    logged = {entry["sent"]["adapter"]["adapter"]["sha256"] for entry in entries if "adapter" in entry["sent"]}
    received = [from_record(reply.content)[1] for reply in grid.replies if "adapter" in reply.content]
    assert logged == {sha256(body).hexdigest() for body in received}
    assert len(logged) == (0 if job.protect.secure_aggregation else 2)


def test_a_removed_runs_name_is_refused_and_a_run_goes_on(grid, model, tmp_path):
    grid.add_site(write_site(tmp_path, model, "north"))

    def run(rounds):
        tree = make_tree(model, rounds=rounds, protect={"tolerance": None})
        server.main(grid, Context(1, 1, {}, RecordDict(), {server.JOB: json.dumps(tree)}))

    run(1)
    run(2)
    shutil.rmtree(tmp_path / "store" / "runs" / "across")
    with pytest.raises(ConfigError, match="name_in_use"):
        run(1)


def test_update_never_leaves_without_masks(grid, model, tmp_path):
    node = grid.add_site(write_site(tmp_path, model, require_secure_aggregation=True))
    tree = make_tree(model, **SECURE)
    assert grid.ask(node, "train", tree, ROUND)["numbers"]["steps"] == 1

    head = ConfigRecord({"head": json.dumps({"job": tree, "asked": ROUND, "weight": 1})})
    reply = grid.send(node, "train", RecordDict({"fitins.config": head}))
    assert from_record(reply.content)[0]["field"] == "protect.secure_aggregation"

    # Flower's mod passes on what is not exactly of the type `train`.
    content = RecordDict({"fitins.config": head, "secaggplus_configs": ConfigRecord(SETUP)})
    assert grid.send(node, "train.default", content).error.reason == "refused"


@pytest.mark.parametrize(
    "configs",
    [
        SETUP | {"threshold": 1},
        SETUP | {"mod_range": 2**32 + 1},
        {"stage": "unmask", "active_nids": [11, 12], "dead_nids": [12]},
    ],
    ids=["one site", "masks of zeros", "both shares"],
)
def test_site_refuses_parameters_that_void_the_masks(grid, model, tmp_path, configs):
    node = grid.add_site(write_site(tmp_path, model))
    assert not grid.send(node, "train", RecordDict({"secaggplus_configs": ConfigRecord(SETUP)})).has_error()
    assert grid.send(node, "train", RecordDict({"secaggplus_configs": ConfigRecord(configs)})).error.reason == "refused"


class Recorder:
    """Relays connections to `port` on this machine, and keeps all that the clients send."""

    def __init__(self, port):
        self.streams = []
        self.listener = socket.create_server(("127.0.0.1", 0))
        threading.Thread(target=self._accept, args=(port,), daemon=True).start()

    def _accept(self, port):
        with suppress(OSError):  # the listener is closed
            while True:
                client, _ = self.listener.accept()
                try:
                    upstream = socket.create_connection(("127.0.0.1", port))
                except ConnectionRefusedError:  # the server is still starting
                    client.close()
                    continue
                self.streams.append(bytearray())
                threading.Thread(target=self._copy, args=(client, upstream, self.streams[-1]), daemon=True).start()
                threading.Thread(target=self._copy, args=(upstream, client, bytearray()), daemon=True).start()

    def _copy(self, source, target, kept):
        with suppress(OSError), source:
            while chunk := source.recv(65536):
                kept.extend(chunk)
                target.sendall(chunk)
            target.shutdown(socket.SHUT_WR)


def test_marker_is_in_no_byte_that_reaches_a_real_server(model, tmp_path):
    """A round succeeds; then the last evaluation fails with an error that quotes a row."""
    federation = Federation(tmp_path)
    recorder = Recorder(federation.port)
    write_site(tmp_path, model, address=f"127.0.0.1:{recorder.listener.getsockname()[1]}")
    tree = make_tree(model, superlink={"address": f"127.0.0.1:{federation.port}"}, protect={"tolerance": None})
    tree["job"]["evaluate"]["tasks"] = [{"name": "multiple_choice", "column": "notes"}]
    (tmp_path / "across.yaml").write_text(yaml.safe_dump(tree))

    try:
        options = ["--insecure", "--port", str(federation.port), "--disable-runtime-dependency-installation"]
        federation.start("server", str(TOOLS / "flower-superlink"), *options)
        federation.site("north")
        federation.start("run", sys.executable, "-m", "lmray", "run", "across.yaml")
        assert federation.running["run"].wait(TIMEOUT_S) != 0
    finally:
        for name in [*federation.running]:
            federation.kill(name)
        recorder.listener.close()

    sent = b"".join(recorder.streams)
    assert b"lora_B.weight" in sent and b"invalid_data" in sent, federation.log("run")[-3000:]
    assert MARKER.encode() not in sent
    assert "invalid_data" in federation.log("run") and MARKER not in federation.log("run") + federation.log("server")
    assert f"{MARKER} note" in read_log(tmp_path, "errors")[-1] and f"{MARKER} note" in federation.log("north")
