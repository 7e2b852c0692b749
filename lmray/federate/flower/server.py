"""The coordinator, as an app that Flower's server runs: the rounds of `lmray.federate.program`, whose sites are nodes.

It keeps its run in the store that the job names, on the server's machine; started again, it goes on there.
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

from lmray.config import Document, decode, dump
from lmray.errors import ConfigError, RemoteError
from lmray.federate.aggregation import way_of
from lmray.federate.flower.library import flower
from lmray.federate.flower.masks import Sum
from lmray.federate.flower.wire import from_record, to_record
from lmray.federate.jobs import judges_apart, judging_job, measured_by, site_place
from lmray.federate.messages import Added, Answer, Ask, Look
from lmray.federate.plan import Means
from lmray.federate.prepare import check_rule, layers_of
from lmray.federate.program import federate
from lmray.federate.setup import Setting, say_on_stderr
from lmray.federate.site_worker import Seat, base_digest, plain_tokenizer
from lmray.job import FederateJob, Site
from lmray.models.loading.source import model_of
from lmray.runs.storage import run_home
from lmray.storage.retry import Patience

JOB = "job"
"""The app's setting that holds the federation, as JSON."""
LOOK_S, GONE_S = 0.5, 15.0
"""How often replies are asked for; after how long a node that the server does not know any more has left."""
WAIT_S = 600.0
"""For sites that have not come yet."""
app = import_module("flwr.serverapp").ServerApp()


class Nodes:
    """A `lmray.federate.program.Sites`: who said to be which site, by the number that Flower knows it by."""

    def __init__(self, grid: Any, job: FederateJob):
        self._grid, self._job, self._lock = grid, job, threading.RLock()
        self._sites: dict[str, int] = {}
        self._nodes: dict[int, str] = {}
        self._plain, self._names = dump(job), {site.name for site in job.sites}

    def train(self, site: Site, ask: Ask) -> Answer:
        head = {name: value for name, value in asdict(ask).items() if name != "together"}
        found, adapter = self._asked(site.name, "train", {"job": self._plain, "asked": head}, ask.together, ask.round)
        return Answer(adapter, found["base"], found["numbers"])

    def measure(self, look: Look, busy: Collection[str]) -> Mapping[str, Mapping[str, float]]:
        if not judges_apart(self._job):  # on rows that lie here
            seat = Seat(site_place(self._job, "held-out"), way_of(self._job))
            job = judging_job(self._job, self._job.sites[0])
            return {"": seat.measure(job, replace(look, weights={}), self._job.job.evaluate.tasks)}
        head = {name: value for name, value in asdict(look).items() if name != "adapter"}

        def measured(site: Site) -> Mapping[str, float]:
            return self._asked(site.name, "evaluate", {"job": self._plain, "asked": head}, look.adapter)[0]

        return measured_by(self._job, busy, measured)

    def added_up(self, asks: Mapping[str, Ask], most_rows: float) -> Added:
        """What the sites have learned that did `asks`, all in one; `most_rows`: that one of them has learned from.
        Raises RemoteError where too few stay for it."""
        heads = {}
        for name, ask in asks.items():
            asked = {key: value for key, value in asdict(ask).items() if key != "together"}
            if (node := self._look().get(name)) is not None:
                heads[node] = {"job": self._plain, "asked": asked}
        there, tensors = Sum(self._heard, heads, most_rows).made()
        return Added([self._nodes[node] for node in there], tensors)

    def _heard(self, message: Any) -> Any:
        """The reply to `message`, once its node has it. Raises RemoteError where there is none."""
        with self._lock:
            number = next(iter(self._grid.push_messages([message])))
        return self._awaited(number, message.metadata.dst_node_id)

    def stop(self) -> None:
        """What runs at the sites is saved there by itself."""

    def known(self) -> list[dict[str, Any]]:
        """What each site says of itself, once all have come, or as many as a round needs. Raises RemoteError where too
        few come."""
        until, told = time.monotonic() + WAIT_S, ""
        while missing := sorted(self._names - self._look().keys()):
            if time.monotonic() > until:
                break
            if (words := ", ".join(missing)) != told:
                say_on_stderr(f"waits for {words}")
                told = words
            time.sleep(LOOK_S)
        there = [site.name for site in self._job.sites if site.name in self._sites]
        if len(there) < self._job.protect.min_sites:
            found = f"{len(there)} of {len(self._names)} sites came, {self._job.protect.min_sites} are asked for"
            raise RemoteError(f"federation `{self._job.name}`", found, hint="each site starts `lmray site POLICY`")
        with ThreadPoolExecutor(len(there)) as pool:
            return list(pool.map(lambda name: self._asked(name, "query.means", {"job": self._plain})[0], there))

    def _look(self) -> dict[str, int]:
        """The sites that are there; new nodes are asked for their names."""
        with self._lock:
            nodes = set(self._grid.get_node_ids())
            self._sites = {name: node for name, node in self._sites.items() if node in nodes}
            self._nodes = {node: name for node, name in self._nodes.items() if node in nodes}
            new = {node: self._send(node, "query", {}) for node in nodes - self._nodes.keys()}
            for node, message in new.items():
                self._nodes[node] = self._reply(message, node)[0]["name"]
                if self._nodes[node] in self._sites:  # it came back, or is another: the server forgets who left
                    say_on_stderr(f"warning: a second node says to be site `{self._nodes[node]}`; the first is asked")
            for node, name in self._nodes.items():
                if name in self._names:
                    self._sites.setdefault(name, node)
            return self._sites

    def _asked(
        self, name: str, kind: str, head: Mapping[str, Any], body: bytes = b"", round_: int = 0
    ) -> tuple[dict[str, Any], bytes]:
        """What site `name` replies. Raises what it could not do, and RemoteError where it has left."""
        until = time.monotonic() + GONE_S
        while (node := self._look().get(name)) is None:
            if time.monotonic() > until:
                raise RemoteError(f"site `{name}`", "is not connected", hint="it starts `lmray site POLICY`")
            time.sleep(LOOK_S)
        found, content = self._reply(self._send(node, kind, head, body, round_), node)
        if "error" in found:
            error = ConfigError if found["final"] else RemoteError
            raise error(f"site `{name}`", found["error"])
        return found, content

    def _send(self, node: int, kind: str, head: Mapping[str, Any], body: bytes = b"", round_: int = 0) -> str:
        message = flower("app").Message(
            to_record(head, body), dst_node_id=node, message_type=kind, group_id=str(round_)
        )
        with self._lock:
            return next(iter(self._grid.push_messages([message])))

    def _reply(self, message: str, node: int) -> tuple[dict[str, Any], bytes]:
        return from_record(self._awaited(message, node).content)

    def _awaited(self, message: str, node: int) -> Any:
        seen = time.monotonic()
        while True:
            with self._lock:
                replies: Iterable[Any] = list(self._grid.pull_messages([message]))
                seen = time.monotonic() if node in self._grid.get_node_ids() else seen
            for reply in replies:
                if reply.has_error():
                    raise RemoteError(f"node {node}", str(reply.error.reason), hint="its own log says more")
                return reply
            if time.monotonic() - seen > GONE_S:
                raise RemoteError(f"node {node}", "has left", hint="it is asked again once it is back")
            time.sleep(LOOK_S)


def setting_of(job: FederateJob, known: Iterable[Mapping[str, Any]]) -> Setting:
    """What the federation begins with. Raises ConfigError for a site that has another model or tokenizer than the
    coordinator."""
    check_rule(job)
    found, adapter = model_of(job.job), job.job.adapter
    digest, means, base = base_digest(job.job, found), list[Means](), dict[str, Any]()
    for one in known:
        facts = one["means"] | {"site": Site(**one["means"]["site"])}
        if one["digest"] != digest:
            hint = f"`{job.job.model.source}` is to be the same files everywhere"
            raise ConfigError(f"site `{facts['site'].name}`", "has another base model or tokenizer", hint=hint)
        means, base = [*means, Means(**facts)], one["base"]
    config: Any = adapter
    tokenizer, layers = plain_tokenizer(job.job, found), layers_of(job.job, found, steps=job.steps)
    return Setting(tuple(means), base, config.plain_config(), tokenizer, layers, digest)


@app.main()
def main(grid: Any, context: Any) -> None:
    """Runs the federation to its end."""
    job = decode(FederateJob, Document("the federation", json.loads(context.run_config[JOB])))
    home = run_home(job)
    home.bring()
    nodes = Nodes(grid, job)
    with home.only_writer(wait_s=GONE_S), home.kept(Patience()):
        setting = setting_of(job, nodes.known())
        setting.added_up = nodes.added_up if job.protect.secure_aggregation else None
        federate(job, nodes, setting)
