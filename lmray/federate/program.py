"""The federation program: in each round the sites train, and their updates are validated and aggregated.

It reaches sites only through the `Sites` protocol. The round records on disk (`lmray.federate.record`) are its only
state: killed at any moment, the same job resumes in the same round, and a site answers a repeated request with the same
result.

Run folder: `job.yaml`, `plan.json`, `data/` (the partitions), `rounds/`, `sites/`, and at the end `adapter/`,
`federate.png`, `report.html` and, last, `result.json`.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Protocol

import yaml

from lmray.aggregators.base import Update
from lmray.config import dump
from lmray.context import Result
from lmray.errors import LmrayError
from lmray.federate.aggregation import Sent, named, way_of
from lmray.federate.jobs import FILE, check_federation
from lmray.federate.messages import Added, Answer, Ask, Look
from lmray.federate.outcome import RESULT, conclude, look_at
from lmray.federate.plan import SitePlan, Took, plan_lines, plan_sites, plans_in, ranks_by_use, rebalanced
from lmray.federate.record import (
    ADAPTER,
    TOGETHER,
    Part,
    Round,
    Standing,
    mean_loss,
    read_rounds,
    round_folder,
    sent_file,
    write_round,
)
from lmray.federate.setup import Setting
from lmray.federate.site_state import Heard, asked, next_standing
from lmray.federate.validate import Judged, judged, outsized, strange
from lmray.job import FederateJob, Site
from lmray.runs.storage import run_home
from lmray.storage.files import read_json, write_atomic, write_json
from lmray.units import human_seconds

PLAN = "plan.json"
LOOK_S = 0.2
"""Polling interval, which bounds the delay of a signal that was delivered to another thread."""
LEAST_WAIT_S = 60.0
"""Minimum wait for stragglers, whose process may have to start first."""
GIVE_UP = 3
"""A federation fails after this many consecutive rounds without an accepted update."""


class Sites(Protocol):
    """Transport to the sites. Called from several threads; each site handles one request at a time."""

    def train(self, site: Site, request: Ask) -> Answer:
        """Trains one round at `site`. Raises the site's error, or an error if it is unreachable."""
        ...

    def measure(self, request: Look, busy: Collection[str]) -> Mapping[str, Mapping[str, float]]:
        """Held-out metrics of an adapter, including `rows`, by evaluating site: each site that is not `busy` on its own
        split, or any one site on the job's shared data."""
        ...

    def stop(self) -> None:
        """Asks all sites to save a checkpoint and stop."""
        ...


def finished(job: FederateJob, folder: Path) -> Result | None:
    """The result of the federation in `folder`, if it has finished with the number of rounds that `job` asks for."""
    path = folder / RESULT
    if not path.is_file() or (stored := check_federation(job, folder)) is None or stored.rounds != job.rounds:
        return None
    fields = read_json(path, hint="remove it; the same command writes it again")
    return Result(**{"details": {}, **fields, "status": "already-done"}).seen_in(folder)


def federate(job: FederateJob, sites: Sites, setup: Setting) -> Result:
    """Runs or resumes `job` until it ends or is interrupted. The caller must hold the run folder's write lock.

    Raises LmrayError if no site responds for several rounds, or if no round improves on the base model.
    """
    started, folder = time.monotonic(), run_home(job).folder
    stored = check_federation(job, folder)
    (folder / RESULT).unlink(missing_ok=True)
    write_atomic(folder / FILE, yaml.safe_dump(dump(job), sort_keys=False, allow_unicode=True))
    rounds = Rounds(job, sites, setup, folder)
    write_json(folder / PLAN, {"sites": [asdict(plan) for plan in rounds.plans.values()]})
    setup.say("\n".join(plan_lines(rounds.plans, setup.means)))
    for name in sorted({site.name for site in job.sites} - rounds.plans.keys()):
        setup.say(f"site `{name}` has not connected; it joins if it is connected when the same command is run again")
    if stored is not None and stored.rounds != job.rounds:
        rounds.lengthen()
    is_whole = rounds.finish()
    return conclude(job, folder, sites, setup, is_whole=is_whole, seconds=time.monotonic() - started)


def _load_or_make_plans(job: FederateJob, setup: Setting, folder: Path) -> dict[str, SitePlan]:
    """Plans of all sites that ever connected. Stored ones are reused: sites started with them, and speeds vary."""
    path = folder / PLAN
    content = read_json(path, hint="remove it to replan the sites") if path.is_file() else {"sites": ()}
    stored = {entry["site"]: SitePlan(**entry) for entry in content["sites"]}
    return stored if all(entry.site.name in stored for entry in setup.means) else plan_sites(job, setup.means) | stored


class Rounds:
    """Runs the rounds and records their results."""

    def __init__(self, job: FederateJob, sites: Sites, setup: Setting, folder: Path):
        self.job, self.sites, self.setting, self.folder = job, sites, setup, folder
        self.way, done = way_of(job), read_rounds(folder)
        self.last = done[-1] if done else Round(0, False, None, 0)
        plans = _load_or_make_plans(job, setup, folder)
        states = self.last.standing
        self.standing = {name: states.get(name) or Standing(plan=asdict(plan)) for name, plan in plans.items()}
        self.norms = [outcome.numbers["norm"] for outcome in self.last.sites.values() if outcome.state == "counted"]
        self.at_work: dict[str, tuple[Ask, Future[Answer]]] = {}
        self.empty = 0
        reported = {capacity.site.name: capacity.site for capacity in setup.means}  # the job only names remote sites
        self.by_name = {site.name: reported.get(site.name, site) for site in job.sites if site.name in plans}

    @property
    def plans(self) -> dict[str, SitePlan]:
        return plans_in(self.standing)

    @property
    def together(self) -> bytes:
        """The serialized global adapter."""
        number = self.last.onward
        return (round_folder(self.folder, number) / TOGETHER).read_bytes() if number else b""

    def lengthen(self) -> None:
        """Makes every site start a new training run, because the number of rounds has changed."""
        self.standing = {name: replace(state, since=0) for name, state in self.standing.items()}

    def finish(self) -> bool:
        """Runs the remaining rounds. Returns False if interrupted, after the sites have saved checkpoints."""
        pool = ThreadPoolExecutor(len(self.job.sites) + 1, thread_name_prefix="lmray-site")
        try:
            if not self.last.losses:
                self.last = replace(self.last, losses=self._evaluate(pool, None))
                self.setting.say(f"before the first round: held-out loss {self.last.best:.4f}")
            for number in range(self.last.number + 1, self.job.rounds + 1):
                self._run_round(pool, number)
        except KeyboardInterrupt:
            self.setting.say("stopping: running sites are saved; interrupt again to end at once")
            self.sites.stop()
            wait([future for _, future in self.at_work.values()])
            return False
        finally:
            pool.shutdown(wait=False, cancel_futures=True)
        return True

    def _run_round(self, pool: ThreadPoolExecutor, number: int) -> None:
        started, global_adapter, plans = time.monotonic(), self.together, self.plans

        def send_request(name: str) -> None:
            request = asked(self.job, self.standing[name], plans[name], number, global_adapter)
            self.at_work[name] = request, pool.submit(self.sites.train, self.by_name[name], request)

        for name in self.by_name:
            if name not in self.at_work:
                send_request(name)
        replies = self._collect_replies(started, send_request)
        outcomes, checked = self._validate_replies(number, replies)
        accepted = [entry for entry in checked if not entry.refused]
        updates = self._weight_updates(outcomes, accepted)
        if self.setting.added_up is not None and updates:
            updates = self._aggregate_securely(replies, outcomes)
        num_sites = sum(outcome.state == "counted" for outcome in outcomes.values())
        record = self._apply_updates(pool, number, updates, num_sites)
        states = {
            name: next_standing(entry, number, replies.get(name), outcomes[name])
            for name, entry in self.standing.items()
        }
        if updates and record.onward != number:
            # The sites' own adapters have diverged: new ones start from the global adapter.
            states = {name: Standing(plan=entry.plan) for name, entry in states.items()}
        record = replace(record, sites=outcomes, standing=states, seconds=round(time.monotonic() - started, 3))
        record = replace(record, standing=states | self._replan(record, accepted))
        write_round(self.folder, record)
        self.last, self.standing = record, dict(record.standing)
        self.norms = [entry.norm for entry in accepted] or self.norms
        self._log_round(record)

    def _replan(self, record: Round, accepted: Sequence[Judged]) -> dict[str, Standing]:
        """New states of the sites that are replanned: those whose round time was off, and, once layer importance is
        known, those whose ranks can be reallocated."""
        planning, plans = self.job.plan, plans_in(record.standing)
        if planning is None:
            return {}
        counted = {name: entry.numbers for name, entry in record.sites.items() if entry.state == "counted"}
        timings = {
            name: Took(entry["round_seconds"] - entry["rest_seconds"], entry["rest_seconds"])
            for name, entry in counted.items()
        }
        changed = rebalanced(plans, timings, off_by=planning.off_by, local_steps=self.job.local_steps)
        if planning.ranks and accepted and self.way.aggregator.averages == "products":
            layers = [entry.layers for entry in accepted]
            for name, plan in ({**plans, **changed}).items():
                if not plan.ranks:
                    changed[name] = replace(plan, ranks=ranks_by_use(layers, planning.ranks, plan.rank))
        for name, plan in changed.items():
            self.setting.say(f"site `{name}` is replanned: {plan.steps} steps per round at batch size {plan.rows}")
        return {name: replace(record.standing[name], since=0, plan=asdict(plan)) for name, plan in changed.items()}

    def _collect_replies(self, started: float, send_request: Callable[[str], None]) -> dict[str, Heard]:
        """The replies that arrive in time; stragglers stay in flight. A site that has lost its state is restarted."""
        patience, total, replies, deadline = self.job.protect.patience, len(self.at_work), {}, math.inf
        while self.at_work and (time.monotonic() < deadline or not replies):
            futures = {future: name for name, (_, future) in self.at_work.items()}
            for future in wait(futures, timeout=LOOK_S, return_when=FIRST_COMPLETED).done:
                name = futures[future]
                request, _ = self.at_work.pop(name)
                error = future.exception()
                if error is not None and not isinstance(error, Exception):
                    raise error
                if error is None and not future.result().base:
                    self.setting.say(f"site `{name}` has lost its adapter and restarts with a new one")
                    self.standing[name] = Standing(plan=self.standing[name].plan)
                    send_request(name)
                else:
                    replies[name] = request, error or future.result()
            if patience is not None and deadline == math.inf and 2 * len(replies) >= total:
                deadline = time.monotonic() + max(LEAST_WAIT_S, patience * (time.monotonic() - started))
        return replies

    def _validate_replies(self, number: int, replies: Mapping[str, Heard]) -> tuple[dict[str, Part], list[Judged]]:
        """Each site's outcome of the round, and the checked updates."""
        outcomes: dict[str, Part] = {name: Part("late", "straggler: has not responded yet") for name in self.at_work}
        checked: list[Judged] = []
        for name in [site for site in self.by_name if site in replies]:  # a fixed order, whichever site replied first
            request, result = replies[name]
            if isinstance(result, Exception):
                outcomes[name] = Part("failed", str(result))
                self.setting.say(f"round {number}: site `{name}` failed: {result}")
                continue
            shapes = self.setting.layers if self.setting.added_up is None else None
            if shapes is not None:
                write_atomic(sent_file(self.folder, number, name), result.adapter)
            expected = {"base": self.setting.digest, "shapes": shapes}
            update = judged(self.way, self._make_upload(name, request, result), result, **expected)
            checked.append(update)
            metrics = {} if update.refused else self._compute_site_metrics(name, request, result, update)
            outcomes[name] = Part("counted", numbers=metrics)
        for rejections in (
            strange(self.way, self.together, checked),
            outsized(checked, self.norms, self.job.protect.max_norm_ratio),
        ):
            checked = [replace(update, refused=update.refused or rejections.get(update.site, "")) for update in checked]
        for update in checked:
            if update.refused:
                outcomes[update.site] = replace(outcomes[update.site], state="refused", words=update.refused)
                self.setting.say(f"round {number}: the update of site `{update.site}` is rejected: it {update.refused}")
        return outcomes, checked

    def _make_upload(self, name: str, request: Ask, result: Answer) -> Sent:
        state = self.standing[name]
        path = sent_file(self.folder, state.sent, name)
        previous = path.read_bytes() if request.own and state.sent and path.is_file() else b""
        adapter: Any = self.job.job.changed(dict(request.changes)).adapter
        return Sent(name, result.adapter, adapter.plain_config(), previous)

    def _compute_site_metrics(self, name: str, request: Ask, result: Answer, update: Judged) -> dict[str, float]:
        site = self.by_name[name]
        metrics = dict(result.numbers)
        up, down = len(result.adapter), len(request.together)
        work_s = metrics["seconds"] if site.gpus else metrics["cpu_seconds"] / site.cpus
        step_s, overhead_s = work_s * metrics["step_seconds"] / max(1e-9, metrics["seconds"]), site.sending_s(up + down)
        metrics |= {"norm": update.norm, "bytes_up": up, "bytes_down": down, "virtual_seconds": work_s + overhead_s}
        if request.begins:
            overhead_s += work_s - step_s
        elif (previous := self.last.sites.get(name)) is not None:  # a run's first round includes one-time setup
            overhead_s = max(overhead_s, previous.numbers.get("rest_seconds", 0.0))
        return metrics | {"round_seconds": step_s + overhead_s, "rest_seconds": overhead_s}

    def _weight_updates(self, outcomes: Mapping[str, Part], accepted: Sequence[Judged]) -> list[Update]:
        """Weights each update by its number of examples, and scales it to the largest number of steps, so that slow
        sites do not hold the others back (Wang et al., "FedNova", arXiv 2007.07481)."""
        steps = {update.site: outcomes[update.site].numbers["steps"] for update in accepted}
        max_steps = max(steps.values(), default=0)
        scaled = {update.site: self.way.longer(update.layers, max_steps / steps[update.site]) for update in accepted}
        return [Update(site, outcomes[site].numbers["samples"], layers) for site, layers in scaled.items()]

    def _aggregate_securely(self, replies: Mapping[str, Heard], outcomes: dict[str, Part]) -> list[Update]:
        """The secure mean of the accepted updates, as one update. Marks dropouts as failed in `outcomes`."""
        assert self.setting.added_up is not None
        requests = {name: replies[name][0] for name, outcome in outcomes.items() if outcome.state == "counted"}
        try:
            mean = self.setting.added_up(requests, max(outcomes[name].numbers["samples"] for name in requests))
        except LmrayError as error:
            self.setting.say(f"no update is accepted: {error}")
            mean = Added((), ())
        for name in requests.keys() - set(mean.sites):
            outcomes[name] = replace(outcomes[name], state="failed", words="dropped out during secure aggregation")
        return [Update("all", 1.0, named(mean.tensors, self.setting.layers))] if mean.sites else []

    def _apply_updates(self, pool: ThreadPoolExecutor, number: int, updates: list[Update], num_sites: int) -> Round:
        """Aggregates `updates` from `num_sites` sites and evaluates the result. The round is accepted if the held-out
        loss is no worse than the best; if it is only slightly worse, the next round still starts from it."""
        previous, protect, global_adapter = self.last, self.job.protect, self.together
        rejected = Round(number, False, None, previous.good, previous.ahead, previous.losses)
        self.empty = 0 if updates else self.empty + 1
        if self.empty == GIVE_UP:
            problem = f"no update was accepted in {GIVE_UP} consecutive rounds"
            raise LmrayError(f"federation `{self.job.name}`", problem, hint=f"see {self.folder}/rounds")
        if num_sites < protect.min_sites:
            return replace(rejected, words=f"{num_sites} site(s) contributed, {protect.min_sites} are required")
        may_halve = self.way.aggregator.averages == "products" and protect.tolerance is not None
        loss, folder = math.nan, round_folder(self.folder, number)
        for share in (1.0, 0.5) if may_halve else (1.0,):
            merged = self.way.merged(global_adapter, updates, share=share)
            self.way.write(folder / ADAPTER, merged, self.setting.config)
            losses = self._evaluate(pool, folder / ADAPTER)
            common = losses.keys() & previous.losses.keys()
            loss, bound = (mean_loss(by_site, common or by_site) or 0.0 for by_site in (losses, previous.losses))
            if not common or protect.tolerance is None or loss <= bound + protect.tolerance:
                write_atomic(folder / TOGETHER, merged)
                note = "" if share == 1.0 else "applied half of the update: the full update was worse"
                return Round(number, True, mean_loss(losses, losses), number, 0, {**previous.losses, **losses}, note)
            if loss <= bound * (1 + protect.detour):
                write_atomic(folder / TOGETHER, merged)
                return replace(rejected, loss=loss, ahead=number, words="slightly worse: the next round starts from it")
        return replace(rejected, loss=loss, ahead=0, words="the held-out loss is worse than before")

    def _evaluate(self, pool: ThreadPoolExecutor, adapter: Path | None) -> dict[str, tuple[float, float]]:
        """Held-out loss and number of examples by evaluating site, of `adapter` or else of the base model."""
        future = pool.submit(self.sites.measure, look_at(adapter, self.plans), tuple(self.at_work))
        while wait([future], timeout=LOOK_S).not_done:
            pass
        return {name: (metrics["eval.loss"], metrics["rows"]) for name, metrics in future.result().items()}

    def _log_round(self, record: Round) -> None:
        counted = sum(outcome.state == "counted" for outcome in record.sites.values())
        loss = "" if record.loss is None else f"held-out loss {record.loss:.4f}, "
        notes = f"; {record.words}" if record.words else ""
        if not record.counts:
            notes += f"; round {record.good} stays the best" if record.good else "; the model is unchanged"
        summary = f"{loss}{counted} of {len(record.sites)} sites, {human_seconds(record.seconds)}"
        self.setting.say(f"round {record.number} of {self.job.rounds}: {summary}{notes}")
