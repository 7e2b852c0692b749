"""The coordinator as a Flower ServerApp: runs the rounds of `lmray.federate.program` with Flower nodes as sites.

The run is saved in the job's store on the server's machine, and resumes from there after a restart.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, replace
from importlib import import_module
from typing import Any

from lmray.common.logs import get_logger
from lmray.config import Document, decode, dump
from lmray.config.plugins import allow_plugins
from lmray.data.chat.template import SYSTEM, add_template_shims
from lmray.errors import ConfigError, RemoteError
from lmray.federate.aggregation import make_aggregation_mode
from lmray.federate.call import describe_federation_call
from lmray.federate.flower.error_codes import decode_error
from lmray.federate.flower.inbound import redact_for_sites
from lmray.federate.flower.library import import_flower
from lmray.federate.flower.masks import SecureSum
from lmray.federate.flower.types import Context, Grid, Message
from lmray.federate.flower.wire import from_record, to_record
from lmray.federate.jobs import evaluate_at_sites, get_site_place, has_per_site_eval, make_eval_job
from lmray.federate.messages import EvalRequest, SecureMean, TrainRequest, TrainResult
from lmray.federate.plan import SiteCapacity
from lmray.federate.prepare import check_aggregator, make_adapter_config, read_adapted_shapes
from lmray.federate.program import run_federation
from lmray.federate.record import list_known_sites
from lmray.federate.setup import FederationSetup
from lmray.federate.site_worker import SiteWorker, compute_base_digest, load_plain_tokenizer
from lmray.job import FederateJob, Site
from lmray.models.loading.source import find_job_model
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.retry import Retry

logger = get_logger(__name__)
JOB = "job"
"""Key of the app's run config that holds the job, as JSON."""
POLL_INTERVAL_S = 0.5
"""Polling interval for replies."""
DISCONNECT_TIMEOUT_S = 15.0
"""Time after which a node that the server no longer lists has disconnected."""
WAIT_S = 600.0
"""Maximum wait for sites to connect."""
REGISTER_HINT = (
    "start the server with --enable-supernode-auth, and register each site's public key under the `site.name` of its "
    "policy: `flwr supernode register KEY.pub SUPERLINK --name NAME`"
)
app = import_module("flwr.serverapp").ServerApp()


class Nodes:
    """Implements `lmray.federate.program.Sites` by mapping site names to Flower node ids.

    A node is the site under whose name the coordinator has registered its key. Only a server on loopback without TLS,
    which no other organization's site connects to, believes a node that has no registered name.
    """

    def __init__(self, grid: Grid, job: FederateJob):
        self._grid = grid
        self._job = job
        self._lock = threading.RLock()
        self._sites: dict[str, int] = {}
        self._nodes: dict[int, str] = {}
        self._refused: set[int] = set()
        self._trusts_claims = job.superlink is not None and job.superlink.is_local
        self._job_tree = redact_for_sites(dump(job))
        self._names = {site.name for site in job.sites}

    def train(self, site: Site, request: TrainRequest) -> TrainResult:
        head = {name: value for name, value in asdict(request).items() if name != "together"}
        header = {"job": self._job_tree, "asked": head}
        reply, adapter = self._request(site.name, "train", header, request.together, request.round)
        return TrainResult(adapter, reply["base"], reply["numbers"])

    def evaluate(self, request: EvalRequest, busy: Collection[str]) -> Mapping[str, Mapping[str, float]]:
        if not has_per_site_eval(self._job):  # the held-out data is on this machine
            worker = SiteWorker(get_site_place(self._job, "held-out"), make_aggregation_mode(self._job))
            job = make_eval_job(self._job, self._job.sites[0])
            return {"": worker.evaluate(job, replace(request, weights={}), self._job.job.evaluate.tasks)}
        head = {name: value for name, value in asdict(request).items() if name != "adapter"}

        def evaluate_at(site: Site) -> Mapping[str, float]:
            return self._request(site.name, "evaluate", {"job": self._job_tree, "asked": head}, request.adapter)[0]

        return evaluate_at_sites(self._job, busy, evaluate_at)

    def aggregate_securely(self, requests: Mapping[str, TrainRequest], weights: Mapping[str, int]) -> SecureMean:
        """Securely aggregates the updates that `requests` produced, each of which its site multiplies by its
        weight. Raises RemoteError if too many sites drop out."""
        heads = {}
        for name, request in requests.items():
            fields = {key: value for key, value in asdict(request).items() if key != "together"}
            if (node := self._refresh_sites().get(name)) is not None:
                heads[node] = {"job": self._job_tree, "asked": fields, "weight": weights[name]}
        nodes, tensors = SecureSum(self._exchange, heads, max(weights.values())).run()
        return SecureMean([self._nodes[node] for node in nodes], tensors)

    def _exchange(self, message: Message) -> Message:
        """Sends `message` and waits for the reply. Raises RemoteError if there is none."""
        with self._lock:
            message_id = next(iter(self._grid.push_messages([message])))
        return self._wait_for_reply(message_id, message.metadata.dst_node_id)

    def stop(self) -> None:
        """Does nothing: sites save their own checkpoints."""

    def describe_sites(self, known: Collection[str] = ()) -> list[dict[str, Any]]:
        """Waits for all sites to connect and returns their descriptions. After a timeout `min_sites` are enough; with
        fewer it raises RemoteError. Raises ConfigError for a site that has runs under the federation's name, unless it
        is `known` to this run."""
        deadline = time.monotonic() + WAIT_S
        logged = ""
        while missing := sorted(self._names - self._refresh_sites().keys()):
            if time.monotonic() > deadline:
                break
            if (names := ", ".join(missing)) != logged:
                logger.info(f"waiting for sites: {names}")
                logged = names
            time.sleep(POLL_INTERVAL_S)
        connected = [site.name for site in self._job.sites if site.name in self._sites]
        if len(connected) < self._job.protect.min_sites:
            problem = f"{len(connected)} of {len(self._names)} sites connected, {self._job.protect.min_sites} required"
            hint = REGISTER_HINT if self._refused else "run `lmray site POLICY` at each site"
            raise RemoteError(f"federation `{self._job.name}`", problem, hint=hint)
        with ThreadPoolExecutor(len(connected)) as pool:
            return [*pool.map(lambda name: self._describe_site(name, is_new=name not in known), connected)]

    def _refresh_sites(self) -> dict[str, int]:
        """The node ids of connected sites, by name. Checks the names of new nodes."""
        with self._lock:
            registered = {node.node_id: node.name for node in self._grid.get_nodes()}
            self._sites = {name: node for name, node in self._sites.items() if node in registered}
            self._nodes = {node: name for node, name in self._nodes.items() if node in registered}
            self._refused &= registered.keys()

            queries = {}
            for node in registered.keys() - self._nodes.keys() - self._refused:
                if registered[node] in self._names or (not registered[node] and self._trusts_claims):
                    queries[node] = self._send(node, "query", {})
                else:
                    self._refuse(node, "is not registered under the name of one of the job's sites")

            for node, message in queries.items():
                reply, _ = self._receive(message, node)
                if "error" in reply:
                    raise decode_error(f"node {node}", reply)
                if registered[node] and reply["name"] != registered[node]:
                    self._refuse(node, f"is registered as site `{registered[node]}`, and claims another name")
                    continue
                self._nodes[node] = reply["name"]
                if self._nodes[node] in self._sites:  # a reconnect: the server forgets nodes that left
                    logger.warning(f"a second node claims to be site `{self._nodes[node]}`; using the first")

            for node, name in self._nodes.items():
                if name in self._names:
                    self._sites.setdefault(name, node)
            return self._sites

    def _refuse(self, node: int, problem: str) -> None:
        """Leaves `node` out for as long as it stays connected."""
        self._refused.add(node)
        logger.warning(f"node {node} {problem}, so it takes no part\n  hint: {REGISTER_HINT}")

    def _describe_site(self, name: str, *, is_new: bool) -> dict[str, Any]:
        description, _ = self._request(name, "query.means", {"job": self._job_tree, "is_new_site": is_new})
        if description["means"]["site"]["name"] != name:
            raise RemoteError(f"site `{name}`", "describes itself under another name", hint="remove it from `sites`")
        return description

    def _request(
        self, name: str, kind: str, head: Mapping[str, Any], body: bytes = b"", round_: int = 0
    ) -> tuple[dict[str, Any], bytes]:
        """The reply of site `name` to a request. Raises the site's error, or RemoteError if it has disconnected."""
        deadline = time.monotonic() + DISCONNECT_TIMEOUT_S
        while (node := self._refresh_sites().get(name)) is None:
            if time.monotonic() > deadline:
                raise RemoteError(f"site `{name}`", "is not connected", hint="run `lmray site POLICY` there")
            time.sleep(POLL_INTERVAL_S)
        reply, content = self._receive(self._send(node, kind, head, body, round_), node)
        if "error" in reply:
            raise decode_error(f"site `{name}`", reply)
        return reply, content

    def _send(self, node: int, kind: str, head: Mapping[str, Any], body: bytes = b"", round_: int = 0) -> str:
        content = to_record(head, body)
        message = import_flower("app").Message(content, dst_node_id=node, message_type=kind, group_id=str(round_))
        with self._lock:
            return next(iter(self._grid.push_messages([message])))

    def _receive(self, message: str, node: int) -> tuple[dict[str, Any], bytes]:
        return from_record(self._wait_for_reply(message, node).content)

    def _wait_for_reply(self, message: str, node: int) -> Any:
        seen = time.monotonic()
        while True:
            with self._lock:
                replies: Iterable[Any] = list(self._grid.pull_messages([message]))
                seen = time.monotonic() if node in self._grid.get_node_ids() else seen
            for reply in replies:
                if reply.has_error():
                    raise decode_error(f"node {node}", {"error": reply.error.reason})
                return reply
            if time.monotonic() - seen > DISCONNECT_TIMEOUT_S:
                raise RemoteError(f"node {node}", "has disconnected", hint="it rejoins once it reconnects")
            time.sleep(POLL_INTERVAL_S)


def setting_of(job: FederateJob, known: Iterable[Mapping[str, Any]]) -> FederationSetup:
    """The setup, from the sites' descriptions. Raises ConfigError for a site with a different model or tokenizer."""
    check_aggregator(job)
    model = find_job_model(job.job)
    digest = compute_base_digest(job.job, model)
    capacities = list[SiteCapacity]()
    base = dict[str, Any]()
    for info in known:
        fields = info["means"] | {"site": Site(**info["means"]["site"])}
        if info["digest"] != digest:
            hint = f"`{job.job.model.source}` must have identical files at every site"
            raise ConfigError(f"site `{fields['site'].name}`", "has a different base model or tokenizer", hint=hint)
        capacities = [*capacities, SiteCapacity(**fields)]
        base = info["base"] | {"source": model.source}  # sites do not tell where they keep it
    tokenizer = load_plain_tokenizer(job.job, model)
    layers = read_adapted_shapes(job.job, model, steps=job.steps)
    call = describe_federation_call(job)
    if call.system_message is not None:  # as for the rows that are scored, in case the template drops that role
        add_template_shims(tokenizer, {SYSTEM})
    config = make_adapter_config(job, model)
    return FederationSetup(tuple(capacities), base, config, tokenizer, layers, digest, call=call)


@app.main()
def main(grid: Grid, context: Context) -> None:
    with allow_plugins():  # the job is from whoever started this app, and so could run any code here
        job = decode(FederateJob, Document("the federation", json.loads(context.run_config[JOB])))
    storage = open_run_storage(job)
    storage.pull()
    nodes = Nodes(grid, job)
    with storage.write_lock(wait_s=DISCONNECT_TIMEOUT_S), storage.syncing_up(Retry()):
        setup = setting_of(job, nodes.describe_sites(list_known_sites(storage.folder)))
        setup.aggregate_securely = nodes.aggregate_securely if job.protect.secure_aggregation else None
        run_federation(job, nodes, setup)
